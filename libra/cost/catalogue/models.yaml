# Model shapes, from each model's published config.json (Qwen2.5: arXiv 2412.15115, Qwen3: arXiv 2505.09388, Llama 3:
# arXiv 2407.21783). head_dim is the model's own, not hidden / heads. num_experts 0: a dense model.
# config: for other families, the keys of config.json that decide the cost. aliases: models with the same text part.
# Aliases were compared with the config.json copies in ai-dynamo/aiconfigurator (Qwen3-VL, DeepSeek-R1, GLM-5.1), and with
# the model files of Lightning-AI/litgpt (Qwen2.5-Math and -Coder, QwQ, Llama 3 and 3.3), NVIDIA/NeMo (Qwen2.5-VL) and
# THUDM/slime (Qwen3-Coder-30B-A3B). Not compared: the aliases DeepSeek-R1-Distill-Qwen-*, -V3-0324, -R1-0528, GLM-4.6, -4.7.
Qwen2.5-3B:
  num_layers: 36
  hidden: 2048
  num_heads: 16
  num_kv_heads: 2
  head_dim: 128
  ffn: 11008
  num_experts: 0
  experts_per_token: 0
  vocabulary: 151936
  tied_embeddings: true
  qkv_bias: true
  qk_norm: false
  source: config.json of Qwen/Qwen2.5-3B
Qwen2.5-7B:
  num_layers: 28
  hidden: 3584
  num_heads: 28
  num_kv_heads: 4
  head_dim: 128
  ffn: 18944
  num_experts: 0
  experts_per_token: 0
  vocabulary: 152064
  tied_embeddings: false
  qkv_bias: true
  qk_norm: false
  source: config.json of Qwen/Qwen2.5-7B
  aliases: [Qwen2.5-Math-7B, Qwen2.5-Coder-7B, Qwen2.5-VL-7B, DeepSeek-R1-Distill-Qwen-7B]
Qwen3-0.6B:
  num_layers: 28
  hidden: 1024
  num_heads: 16
  num_kv_heads: 8
  head_dim: 128
  ffn: 3072
  num_experts: 0
  experts_per_token: 0
  vocabulary: 151936
  tied_embeddings: true
  qkv_bias: false
  qk_norm: true
  source: config.json of Qwen/Qwen3-0.6B
Qwen3-1.7B:
  num_layers: 28
  hidden: 2048
  num_heads: 16
  num_kv_heads: 8
  head_dim: 128
  ffn: 6144
  num_experts: 0
  experts_per_token: 0
  vocabulary: 151936
  tied_embeddings: true
  qkv_bias: false
  qk_norm: true
  source: config.json of Qwen/Qwen3-1.7B
Qwen3-4B:
  num_layers: 36
  hidden: 2560
  num_heads: 32
  num_kv_heads: 8
  head_dim: 128
  ffn: 9728
  num_experts: 0
  experts_per_token: 0
  vocabulary: 151936
  tied_embeddings: true
  qkv_bias: false
  qk_norm: true
  source: config.json of Qwen/Qwen3-4B
  aliases: [Qwen3-VL-4B]
Qwen3-8B:
  num_layers: 36
  hidden: 4096
  num_heads: 32
  num_kv_heads: 8
  head_dim: 128
  ffn: 12288
  num_experts: 0
  experts_per_token: 0
  vocabulary: 151936
  tied_embeddings: false
  qkv_bias: false
  qk_norm: true
  source: config.json of Qwen/Qwen3-8B
  aliases: [Qwen3-VL-8B]
Qwen3-14B:
  num_layers: 40
  hidden: 5120
  num_heads: 40
  num_kv_heads: 8
  head_dim: 128
  ffn: 17408
  num_experts: 0
  experts_per_token: 0
  vocabulary: 151936
  tied_embeddings: false
  qkv_bias: false
  qk_norm: true
  source: config.json of Qwen/Qwen3-14B
Qwen3-32B:
  num_layers: 64
  hidden: 5120
  num_heads: 64
  num_kv_heads: 8
  head_dim: 128
  ffn: 25600
  num_experts: 0
  experts_per_token: 0
  vocabulary: 151936
  tied_embeddings: false
  qkv_bias: false
  qk_norm: true
  source: config.json of Qwen/Qwen3-32B
  aliases: [Qwen3-VL-32B]
Qwen3-30B-A3B:
  num_layers: 48
  hidden: 2048
  num_heads: 32
  num_kv_heads: 4
  head_dim: 128
  ffn: 768
  num_experts: 128
  experts_per_token: 8
  vocabulary: 151936
  tied_embeddings: false
  qkv_bias: false
  qk_norm: true
  source: config.json of Qwen/Qwen3-30B-A3B (ffn is that of one expert)
  aliases: [Qwen3-Coder-30B-A3B, Qwen3-VL-30B-A3B]
Llama-3.1-8B:
  num_layers: 32
  hidden: 4096
  num_heads: 32
  num_kv_heads: 8
  head_dim: 128
  ffn: 14336
  num_experts: 0
  experts_per_token: 0
  vocabulary: 128256
  tied_embeddings: false
  qkv_bias: false
  qk_norm: false
  source: config.json of meta-llama/Llama-3.1-8B
  aliases: [Llama-3-8B]
Qwen2.5-0.5B:
  num_layers: 24
  hidden: 896
  num_heads: 14
  num_kv_heads: 2
  head_dim: 64
  ffn: 4864
  num_experts: 0
  experts_per_token: 0
  vocabulary: 151936
  tied_embeddings: true
  qkv_bias: true
  qk_norm: false
  source: config.json of Qwen/Qwen2.5-0.5B-Instruct, as verl's getting-started notebook prints it
Qwen2.5-1.5B:
  num_layers: 28
  hidden: 1536
  num_heads: 12
  num_kv_heads: 2
  head_dim: 128
  ffn: 8960
  num_experts: 0
  experts_per_token: 0
  vocabulary: 151936
  tied_embeddings: true
  qkv_bias: true
  qk_norm: false
  source: config.json of Qwen/Qwen2.5-1.5B
  aliases: [Qwen2.5-Math-1.5B]
Qwen2.5-14B:
  num_layers: 48
  hidden: 5120
  num_heads: 40
  num_kv_heads: 8
  head_dim: 128
  ffn: 13824
  num_experts: 0
  experts_per_token: 0
  vocabulary: 152064
  tied_embeddings: false
  qkv_bias: true
  qk_norm: false
  source: Qwen/Qwen2.5-14B in litgpt/config.py of Lightning-AI/litgpt (commit 2685705)
  aliases: [DeepSeek-R1-Distill-Qwen-14B]
Qwen2.5-32B:
  num_layers: 64
  hidden: 5120
  num_heads: 40
  num_kv_heads: 8
  head_dim: 128
  ffn: 27648
  num_experts: 0
  experts_per_token: 0
  vocabulary: 152064
  tied_embeddings: false
  qkv_bias: true
  qk_norm: false
  source: config.json of Qwen/Qwen2.5-32B
  aliases: [QwQ-32B, DeepSeek-R1-Distill-Qwen-32B]
Qwen2.5-72B:
  num_layers: 80
  hidden: 8192
  num_heads: 64
  num_kv_heads: 8
  head_dim: 128
  ffn: 29568
  num_experts: 0
  experts_per_token: 0
  vocabulary: 152064
  tied_embeddings: false
  qkv_bias: true
  qk_norm: false
  source: Qwen/Qwen2.5-72B in litgpt/config.py of Lightning-AI/litgpt (commit 2685705)
  aliases: [Qwen2.5-VL-72B]
DeepSeek-R1-Distill-Qwen-1.5B:
  num_layers: 28
  hidden: 1536
  num_heads: 12
  num_kv_heads: 2
  head_dim: 128
  ffn: 8960
  num_experts: 0
  experts_per_token: 0
  vocabulary: 151936
  tied_embeddings: false
  qkv_bias: true
  qk_norm: false
  source: config.json of deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B
Qwen3-235B-A22B:
  num_layers: 94
  hidden: 4096
  num_heads: 64
  num_kv_heads: 4
  head_dim: 128
  ffn: 1536
  num_experts: 128
  experts_per_token: 8
  vocabulary: 151936
  tied_embeddings: false
  qkv_bias: false
  qk_norm: true
  source: config.json of Qwen/Qwen3-235B-A22B
  aliases: [Qwen3-VL-235B-A22B]
Qwen3-Coder-480B-A35B:
  num_layers: 62
  hidden: 6144
  num_heads: 96
  num_kv_heads: 8
  head_dim: 128
  ffn: 2560
  num_experts: 160
  experts_per_token: 8
  vocabulary: 151936
  tied_embeddings: false
  qkv_bias: false
  qk_norm: true
  source: config.json of Qwen/Qwen3-Coder-480B-A35B-Instruct, as copied in ai-dynamo/aiconfigurator (commit 095f58a)
Llama-3.1-70B:
  num_layers: 80
  hidden: 8192
  num_heads: 64
  num_kv_heads: 8
  head_dim: 128
  ffn: 28672
  num_experts: 0
  experts_per_token: 0
  vocabulary: 128256
  tied_embeddings: false
  qkv_bias: false
  qk_norm: false
  source: config.json of meta-llama/Llama-3.1-70B
  aliases: [Llama-3-70B, Llama-3.3-70B]
Llama-3.1-405B:
  num_layers: 126
  hidden: 16384
  num_heads: 128
  num_kv_heads: 8
  head_dim: 128
  ffn: 53248
  num_experts: 0
  experts_per_token: 0
  vocabulary: 128256
  tied_embeddings: false
  qkv_bias: false
  qk_norm: false
  source: config.json of meta-llama/Llama-3.1-405B, as copied in ai-dynamo/aiconfigurator (commit 095f58a)
Qwen3.5-4B:
  source: config.json of Qwen/Qwen3.5-4B
  config: {
    mtp_num_hidden_layers: 1,
    model_type: qwen3_5_text, num_hidden_layers: 32, hidden_size: 2560, num_attention_heads: 16,
    num_key_value_heads: 4, head_dim: 256, vocab_size: 248320, linear_num_key_heads: 16, linear_num_value_heads: 32,
    linear_key_head_dim: 128, linear_value_head_dim: 128, linear_conv_kernel_dim: 4, mamba_ssm_dtype: float32,
    intermediate_size: 9216, tie_word_embeddings: true}
Qwen3.5-9B:
  source: config.json of Qwen/Qwen3.5-9B
  config: {
    mtp_num_hidden_layers: 1,
    model_type: qwen3_5_text, num_hidden_layers: 32, hidden_size: 4096, num_attention_heads: 16,
    num_key_value_heads: 4, head_dim: 256, vocab_size: 248320, linear_num_key_heads: 16, linear_num_value_heads: 32,
    linear_key_head_dim: 128, linear_value_head_dim: 128, linear_conv_kernel_dim: 4, mamba_ssm_dtype: float32,
    intermediate_size: 12288}
Qwen3.5-27B:
  source: config.json of Qwen/Qwen3.5-27B
  config: {
    mtp_num_hidden_layers: 1,
    model_type: qwen3_5_text, num_hidden_layers: 64, hidden_size: 5120, num_attention_heads: 24,
    num_key_value_heads: 4, head_dim: 256, vocab_size: 248320, linear_num_key_heads: 16, linear_num_value_heads: 48,
    linear_key_head_dim: 128, linear_value_head_dim: 128, linear_conv_kernel_dim: 4, mamba_ssm_dtype: float32,
    intermediate_size: 17408}
Qwen3.5-35B-A3B:
  source: config.json of Qwen/Qwen3.5-35B-A3B
  config: {
    mtp_num_hidden_layers: 1,
    model_type: qwen3_5_moe_text, num_hidden_layers: 40, hidden_size: 2048, num_attention_heads: 16,
    num_key_value_heads: 2, head_dim: 256, vocab_size: 248320, linear_num_key_heads: 16, linear_num_value_heads: 32,
    linear_key_head_dim: 128, linear_value_head_dim: 128, linear_conv_kernel_dim: 4, mamba_ssm_dtype: float32,
    num_experts: 256, num_experts_per_tok: 8, moe_intermediate_size: 512, shared_expert_intermediate_size: 512}
Qwen3.5-122B-A10B:
  source: config.json of Qwen/Qwen3.5-122B-A10B
  config: {
    mtp_num_hidden_layers: 1,
    model_type: qwen3_5_moe_text, num_hidden_layers: 48, hidden_size: 3072, num_attention_heads: 32,
    num_key_value_heads: 2, head_dim: 256, vocab_size: 248320, linear_num_key_heads: 16, linear_num_value_heads: 64,
    linear_key_head_dim: 128, linear_value_head_dim: 128, linear_conv_kernel_dim: 4, mamba_ssm_dtype: float32,
    num_experts: 256, num_experts_per_tok: 8, moe_intermediate_size: 1024, shared_expert_intermediate_size: 1024}
Qwen3.5-397B-A17B:
  source: config.json of Qwen/Qwen3.5-397B-A17B, as copied in ai-dynamo/aiconfigurator (commit 095f58a)
  config: {
    mtp_num_hidden_layers: 1,
    model_type: qwen3_5_moe_text, num_hidden_layers: 60, hidden_size: 4096, num_attention_heads: 32,
    num_key_value_heads: 2, head_dim: 256, vocab_size: 248320, linear_num_key_heads: 16, linear_num_value_heads: 64,
    linear_key_head_dim: 128, linear_value_head_dim: 128, linear_conv_kernel_dim: 4, mamba_ssm_dtype: float32,
    num_experts: 512, num_experts_per_tok: 10, moe_intermediate_size: 1024, shared_expert_intermediate_size: 1024}
Qwen3-Next-80B-A3B:
  source: config.json of Qwen/Qwen3-Next-80B-A3B-Thinking
  config: {
    model_type: qwen3_next, num_hidden_layers: 48, hidden_size: 2048, num_attention_heads: 16,
    num_key_value_heads: 2, head_dim: 256, vocab_size: 151936, linear_num_key_heads: 16, linear_num_value_heads: 32,
    linear_key_head_dim: 128, linear_value_head_dim: 128, linear_conv_kernel_dim: 4, num_experts: 512,
    num_experts_per_tok: 10, moe_intermediate_size: 512, shared_expert_intermediate_size: 512}
DeepSeek-V3:
  source: config.json of deepseek-ai/DeepSeek-V3.1
  aliases: [DeepSeek-V3-0324, DeepSeek-V3.1, DeepSeek-R1, DeepSeek-R1-0528]
  config: {
    num_nextn_predict_layers: 1,
    model_type: deepseek_v3, num_hidden_layers: 61, hidden_size: 7168, num_attention_heads: 128,
    num_key_value_heads: 128, vocab_size: 129280, q_lora_rank: 1536, kv_lora_rank: 512, qk_nope_head_dim: 128,
    qk_rope_head_dim: 64, v_head_dim: 128, intermediate_size: 18432, first_k_dense_replace: 3,
    n_routed_experts: 256, num_experts_per_tok: 8, moe_intermediate_size: 2048, n_shared_experts: 1,
    quantization_config: {quant_method: fp8}}
Kimi-K2:
  released_in_int4: [Kimi-K2-Thinking]
  source: config.json of moonshotai/Kimi-K2-Instruct
  config: {
    model_type: deepseek_v3, num_hidden_layers: 61, hidden_size: 7168, num_attention_heads: 64,
    num_key_value_heads: 64, vocab_size: 163840, q_lora_rank: 1536, kv_lora_rank: 512, qk_nope_head_dim: 128,
    qk_rope_head_dim: 64, v_head_dim: 128, intermediate_size: 18432, first_k_dense_replace: 1,
    n_routed_experts: 384, num_experts_per_tok: 8, moe_intermediate_size: 2048, n_shared_experts: 1,
    quantization_config: {quant_method: fp8}}
Moonlight-16B-A3B:
  source: config.json of moonshotai/Moonlight-16B-A3B
  config: {
    model_type: deepseek_v3, num_hidden_layers: 27, hidden_size: 2048, num_attention_heads: 16,
    num_key_value_heads: 16, vocab_size: 163840, q_lora_rank: null, kv_lora_rank: 512, qk_nope_head_dim: 128,
    qk_rope_head_dim: 64, v_head_dim: 128, intermediate_size: 11264, first_k_dense_replace: 1, n_routed_experts: 64,
    num_experts_per_tok: 6, moe_intermediate_size: 1408, n_shared_experts: 2}
GLM-4.5-Air:
  source: config.json of zai-org/GLM-4.5-Air
  config: {
    num_nextn_predict_layers: 1,
    model_type: glm4_moe, num_hidden_layers: 46, hidden_size: 4096, num_attention_heads: 96, num_key_value_heads: 8,
    head_dim: 128, vocab_size: 151552, attention_bias: true, intermediate_size: 10944, first_k_dense_replace: 1,
    n_routed_experts: 128, num_experts_per_tok: 8, moe_intermediate_size: 1408, n_shared_experts: 1}
GLM-4.5:
  source: config.json of zai-org/GLM-4.5
  aliases: [GLM-4.6, GLM-4.7]
  config: {
    num_nextn_predict_layers: 1,
    model_type: glm4_moe, num_hidden_layers: 92, hidden_size: 5120, num_attention_heads: 96, num_key_value_heads: 8,
    head_dim: 128, vocab_size: 151552, attention_bias: true, use_qk_norm: true, intermediate_size: 12288,
    first_k_dense_replace: 3, n_routed_experts: 160, num_experts_per_tok: 8, moe_intermediate_size: 1536,
    n_shared_experts: 1}
GLM-4.7-Flash:
  source: config.json of zai-org/GLM-4.7-Flash
  config: {
    num_nextn_predict_layers: 1,
    model_type: glm4_moe_lite, num_hidden_layers: 47, hidden_size: 2048, num_attention_heads: 20,
    num_key_value_heads: 20, vocab_size: 154880, q_lora_rank: 768, kv_lora_rank: 512, qk_nope_head_dim: 192,
    qk_rope_head_dim: 64, v_head_dim: 256, intermediate_size: 10240, first_k_dense_replace: 1, n_routed_experts: 64,
    num_experts_per_tok: 4, moe_intermediate_size: 1536, n_shared_experts: 1}
GLM-5:
  source: config.json of zai-org/GLM-5.1
  aliases: [GLM-5.1]
  config: {
    num_nextn_predict_layers: 1,
    model_type: glm_moe_dsa, num_hidden_layers: 78, hidden_size: 6144, num_attention_heads: 64,
    num_key_value_heads: 64, vocab_size: 154880, q_lora_rank: 2048, kv_lora_rank: 512, qk_nope_head_dim: 192,
    qk_rope_head_dim: 64, v_head_dim: 256, index_n_heads: 32, index_head_dim: 128, index_topk: 2048,
    intermediate_size: 12288, first_k_dense_replace: 3, n_routed_experts: 256, num_experts_per_tok: 8,
    moe_intermediate_size: 2048, n_shared_experts: 1}
MiniMax-M2:
  source: config.json of MiniMaxAI/MiniMax-M2.5, as copied in aiconfigurator-core 0.12.0
  aliases: [MiniMax-M2.1, MiniMax-M2.5, MiniMax-M2.7]
  config: {
    model_type: minimax_m2, num_hidden_layers: 62, hidden_size: 3072, num_attention_heads: 48, num_key_value_heads: 8,
    head_dim: 128, vocab_size: 200064, intermediate_size: 1536, num_local_experts: 256, num_experts_per_tok: 8,
    quantization_config: {quant_method: fp8}}
gpt-oss-20b:
  source: config.json of openai/gpt-oss-20b
  config: {
    model_type: gpt_oss, num_hidden_layers: 24, hidden_size: 2880, num_attention_heads: 64, num_key_value_heads: 8,
    head_dim: 64, vocab_size: 201088, sliding_window: 128, intermediate_size: 2880, num_local_experts: 32,
    num_experts_per_tok: 4, quantization_config: {quant_method: mxfp4}}
gpt-oss-120b:
  source: config.json of openai/gpt-oss-120b, as copied in ai-dynamo/aiconfigurator (commit 095f58a)
  config: {
    model_type: gpt_oss, num_hidden_layers: 36, hidden_size: 2880, num_attention_heads: 64, num_key_value_heads: 8,
    head_dim: 64, vocab_size: 201088, sliding_window: 128, intermediate_size: 2880, num_local_experts: 128,
    num_experts_per_tok: 4, quantization_config: {quant_method: mxfp4}}
gemma-3-4b:
  source: google/gemma-3-4b-it in convert_gemma3_weights.py of huggingface/transformers (commit 1bc12b6)
  config: {
    model_type: gemma3_text, num_hidden_layers: 34, hidden_size: 2560, num_attention_heads: 8,
    num_key_value_heads: 4, head_dim: 256, vocab_size: 262208, sliding_window: 1024, intermediate_size: 10240}
gemma-3-12b:
  source: google/gemma-3-12b-it in convert_gemma3_weights.py of huggingface/transformers (commit 1bc12b6)
  config: {
    model_type: gemma3_text, num_hidden_layers: 48, hidden_size: 3840, num_attention_heads: 16,
    num_key_value_heads: 8, head_dim: 256, vocab_size: 262208, sliding_window: 1024, intermediate_size: 15360}
gemma-3-27b:
  source: google/gemma-3-27b-it in convert_gemma3_weights.py of huggingface/transformers (commit 1bc12b6)
  config: {
    model_type: gemma3_text, num_hidden_layers: 62, hidden_size: 5376, num_attention_heads: 32,
    num_key_value_heads: 16, head_dim: 128, vocab_size: 262208, sliding_window: 1024, intermediate_size: 21504}
gemma-4-26B-A4B:
  source: config.json of google/gemma-4-26B-A4B
  config: {
    model_type: gemma4_text, num_hidden_layers: 30, hidden_size: 2816, num_attention_heads: 16,
    num_key_value_heads: 8, head_dim: 256, vocab_size: 262144, sliding_window: 1024, global_head_dim: 512,
    num_global_key_value_heads: 2, attention_k_eq_v: true, hidden_size_per_layer_input: 0, intermediate_size: 2112,
    enable_moe_block: true, num_experts: 128, top_k_experts: 8, moe_intermediate_size: 704}
Mistral-7B-v0.3:
  source: mistralai/Mistral-7B-v0.3 in litgpt/config.py of Lightning-AI/litgpt (commit 2685705)
  config: {
    model_type: mistral, num_hidden_layers: 32, hidden_size: 4096, num_attention_heads: 32, num_key_value_heads: 8,
    vocab_size: 32768, sliding_window: null, intermediate_size: 14336}
Mixtral-8x7B-v0.1:
  source: config.json of mistralai/Mixtral-8x7B-v0.1, as copied in ai-dynamo/aiconfigurator (commit 095f58a)
  aliases: [Mixtral-8x7B]
  config: {
    model_type: mixtral, num_hidden_layers: 32, hidden_size: 4096, num_attention_heads: 32, num_key_value_heads: 8,
    vocab_size: 32000, intermediate_size: 14336, num_local_experts: 8, num_experts_per_tok: 2}
Mixtral-8x22B-v0.1:
  source: config.json of mistralai/Mixtral-8x22B-v0.1, as copied in ai-dynamo/aiconfigurator (commit 095f58a)
  aliases: [Mixtral-8x22B]
  config: {
    model_type: mixtral, num_hidden_layers: 56, hidden_size: 6144, num_attention_heads: 48, num_key_value_heads: 8,
    vocab_size: 32000, intermediate_size: 16384, num_local_experts: 8, num_experts_per_tok: 2}
Nemotron-3-Nano-30B-A3B:
  source: config.json of nvidia/NVIDIA-Nemotron-3-Nano-30B-A3B-BF16
  config: {
    model_type: nemotron_h, num_hidden_layers: 52, hidden_size: 2688, num_attention_heads: 32,
    num_key_value_heads: 2, head_dim: 128, vocab_size: 131072,
    hybrid_override_pattern: "MEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEM*EMEMEMEM*EMEMEMEME", mamba_num_heads: 64,
    mamba_head_dim: 64, n_groups: 8, ssm_state_size: 128, conv_kernel: 4, n_routed_experts: 128,
    num_experts_per_tok: 6, moe_intermediate_size: 1856, moe_shared_expert_intermediate_size: 3712}
SmolLM2-135M:
  num_layers: 30
  hidden: 576
  num_heads: 9
  num_kv_heads: 3
  head_dim: 64
  ffn: 1536
  num_experts: 0
  experts_per_token: 0
  vocabulary: 49152
  tied_embeddings: true
  qkv_bias: false
  qk_norm: false
  source: config.json of HuggingFaceTB/SmolLM2-135M-Instruct
Qwen3-tiny:
  num_layers: 2
  hidden: 64
  num_heads: 4
  num_kv_heads: 2
  head_dim: 32
  ffn: 128
  num_experts: 0
  experts_per_token: 0
  vocabulary: 512
  tied_embeddings: false
  qkv_bias: false
  qk_norm: true
  source: made on the spot by `python -m executor.testing.tiny_model`
