# Published runs, which `python -m benchmarks.frameworks.advice_runs` scores. The figures are their authors'. A source is one author
# or team. The files themselves are not here: `python -m benchmarks.frameworks.advice_sources` writes and checks each file's `read`.
#
# A run has a `file`, or else a `program` and typed settings, or is `like` another. Its `set` holds the published values
# that differ from that. `names` abbreviates verl's keys. tokens: mean prompt and response. s: seconds of the step,
# generation with weight sync, log-probs, reference, update and critic; null where none is published. fits: false for a
# run that ran out of memory. A pair is its kind, the run before and the run after.
names:
  A: actor_rollout_ref
  R: actor_rollout_ref.rollout
  M: actor_rollout_ref.actor.megatron
  model: actor_rollout_ref.model.path
  nodes: trainer.nnodes
  gpus: trainer.n_gpus_per_node
  prompts: data.train_batch_size
  mini: actor_rollout_ref.actor.ppo_mini_batch_size
  limits: data.max_prompt_length data.max_response_length
  layout: >-
    M.tensor_model_parallel_size M.pipeline_model_parallel_size M.context_parallel_size M.expert_model_parallel_size
  sp: A.actor.ulysses_sequence_parallel_size
  dynamic: A.actor.use_dynamic_bsz R.log_prob_use_dynamic_bsz A.ref.log_prob_use_dynamic_bsz
  budgets: A.actor.ppo_max_token_len_per_gpu R.log_prob_max_token_len_per_gpu A.ref.log_prob_max_token_len_per_gpu
  micro: >-
    A.actor.ppo_micro_batch_size_per_gpu R.log_prob_micro_batch_size_per_gpu A.ref.log_prob_micro_batch_size_per_gpu
  engines: R.tensor_model_parallel_size R.gpu_memory_utilization
  offload: M.param_offload M.optimizer_offload
  fsdp_offload: A.actor.fsdp_config.param_offload A.actor.fsdp_config.optimizer_offload
  recompute: M.override_transformer_config.recompute_granularity
  unpad: A.model.use_remove_padding
  strategy: A.actor.strategy
  estimator: algorithm.adv_estimator
gpus:
  A100-40GB: {base: A100, memory_gib: 39.4, memory_bytes_per_s: 1555000000000.0}
sources:
- name: NVIDIA's verl practice
  address: https://github.com/ISEEKYAN/verl_megatron_practice/tree/dfd811a
  note: >-
    grpo_qwen2.5_7b.csv, dapo7b.csv, dapo_moe30b.csv and dapo_moe235b.csv. A row without a script of its own has that of a
    sibling. Where the table differs from a script, the table counts. No length is published: it follows from the throughput
    or from the MFU. The version follows from the date.
  version: '0.5'
  gpu: H100
  repository: ISEEKYAN/verl_megatron_practice
  commit: dfd811a
  files:
    grpo:
      path: GRPO_7B/qwen2.5_7b_megatron_vllm_benchmark.sh
      read:
        sha256: 6eeb2ddae6b4eedde02edad117d8511326440800f4be63e1f1d8ebad5e9db0bd
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.kl_loss_coef=0.001 M.context_parallel_size=1 M.grad_offload=True M.optimizer_offload=True
          M.override_transformer_config.apply_rope_fusion=True M.override_transformer_config.recompute_granularity=full M.override_transformer_config.recompute_method=uniform
          M.override_transformer_config.recompute_num_layers=1 M.param_offload=True M.pipeline_model_parallel_size=1 M.tensor_model_parallel_size=2
          A.actor.ppo_max_token_len_per_gpu=10240 A.actor.ppo_micro_batch_size_per_gpu=2 A.actor.ppo_mini_batch_size=32 A.actor.use_dynamic_bsz=True
          A.actor.use_kl_loss=True A.model.path=Qwen/Qwen2.5-7B-Instruct A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=102400
          A.ref.log_prob_micro_batch_size_per_gpu=4 A.ref.log_prob_use_dynamic_bsz=True R.enable_chunked_prefill=True R.enforce_eager=True
          R.free_cache_engine=True R.gpu_memory_utilization=0.6 R.log_prob_max_token_len_per_gpu=102400 R.log_prob_micro_batch_size_per_gpu=4
          R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=10240 R.mode=sync R.n=16 R.name=vllm R.tensor_model_parallel_size=1
          algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False data.max_prompt_length=2048 data.max_response_length=8192
          data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.save_freq=10 trainer.test_freq=100
        version: '0.5'
    7b-9:
      path: DAPO_7B/9.mcore_4node_tp4.sh
      read:
        sha256: 89e07b182be10ff0b792862806b927d970c8cf9bbe5537b5a6141d9a9f72fef7
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.apply_rope_fusion=True
          M.param_offload=True M.pipeline_model_parallel_size=1 M.tensor_model_parallel_size=4 A.actor.ppo_max_token_len_per_gpu=20480
          A.actor.ppo_micro_batch_size_per_gpu=2 A.actor.ppo_mini_batch_size=32 A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False
          A.model.enable_gradient_checkpointing=True A.model.path=Qwen2.5-Math-7B A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=102400
          A.ref.log_prob_micro_batch_size_per_gpu=4 A.ref.log_prob_use_dynamic_bsz=True A.ref.megatron.param_offload=True
          R.enable_chunked_prefill=True R.gpu_memory_utilization=0.8 R.log_prob_max_token_len_per_gpu=102400 R.log_prob_micro_batch_size_per_gpu=4
          R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=10240 R.n=16 R.tensor_model_parallel_size=1 algorithm.adv_estimator=grpo
          algorithm.use_kl_in_reward=False data.max_prompt_length=2048 data.max_response_length=8192 data.train_batch_size=512
          trainer.n_gpus_per_node=8 trainer.nnodes=4 trainer.save_freq=100 trainer.test_freq=10
        version: '0.5'
    7b-15:
      path: DAPO_7B/15.fsdp_4node_gtp1.sh
      read:
        sha256: d9dbfa324a1edacaaafb29e722f563d28b87d0c2deeeceaeec4e4bc47767192e
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.fsdp_config.fsdp_size=32 A.actor.fsdp_config.optimizer_offload=True A.actor.fsdp_config.param_offload=True
          A.actor.loss_agg_mode=token-mean A.actor.ppo_max_token_len_per_gpu=20480 A.actor.ppo_mini_batch_size=32 A.actor.ulysses_sequence_parallel_size=4
          A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True A.model.path=Qwen2.5-Math-7B
          A.model.use_remove_padding=True A.ref.log_prob_max_token_len_per_gpu=30720 A.ref.log_prob_use_dynamic_bsz=True R.enable_chunked_prefill=True
          R.gpu_memory_utilization=0.80 R.log_prob_max_token_len_per_gpu=30720 R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=10240
          R.n=16 R.tensor_model_parallel_size=1 algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False data.max_prompt_length=2048
          data.max_response_length=8192 data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=4 trainer.save_freq=10
          trainer.test_freq=10 trainer.total_training_steps=200
        version: '0.5'
    7b-16:
      path: DAPO_7B/16.mcore_1node_tp2.sh
      read:
        sha256: ef45062f0a98793aa58ef1e476fa2da3958d23d5519d69bf4328891753773fcc
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.apply_rope_fusion=True
          M.param_offload=True M.pipeline_model_parallel_size=1 M.tensor_model_parallel_size=2 A.actor.ppo_max_token_len_per_gpu=10240
          A.actor.ppo_mini_batch_size=32 A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True
          A.model.path=Qwen2.5-Math-7B A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=102400 A.ref.log_prob_use_dynamic_bsz=True
          A.ref.megatron.param_offload=True R.enable_chunked_prefill=True R.gpu_memory_utilization=0.6 R.log_prob_max_token_len_per_gpu=102400
          R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=10240 R.n=16 R.tensor_model_parallel_size=1 algorithm.adv_estimator=grpo
          algorithm.use_kl_in_reward=False data.max_prompt_length=2048 data.max_response_length=8192 data.train_batch_size=512
          trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.save_freq=100 trainer.test_freq=10
        version: '0.5'
    7b-18:
      path: DAPO_7B/18.mcore_4node_tp2.sh
      read:
        sha256: 2129ac354a0b85f84a4da456f27f59834b631fbb67055aa601c8f4b464cb6a2a
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.apply_rope_fusion=True
          M.param_offload=True M.pipeline_model_parallel_size=1 M.tensor_model_parallel_size=2 A.actor.ppo_max_token_len_per_gpu=10240
          A.actor.ppo_mini_batch_size=32 A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True
          A.model.path=Qwen2.5-Math-7B A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=102400 A.ref.log_prob_use_dynamic_bsz=True
          A.ref.megatron.param_offload=True R.enable_chunked_prefill=True R.gpu_memory_utilization=0.75 R.log_prob_max_token_len_per_gpu=102400
          R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=10240 R.n=16 R.tensor_model_parallel_size=1 algorithm.adv_estimator=grpo
          algorithm.use_kl_in_reward=False data.max_prompt_length=2048 data.max_response_length=8192 data.train_batch_size=512
          trainer.n_gpus_per_node=8 trainer.nnodes=4 trainer.save_freq=100 trainer.test_freq=10
        version: '0.5'
    7b-19:
      path: DAPO_7B/19.mcore_4node_tp4cp2.sh
      read:
        sha256: 26dd933f8695dac33242ed556672760e46fd081b1034b577ae257d1fab4b6a43
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.context_parallel_size=2 M.grad_offload=True M.optimizer_offload=True
          M.override_transformer_config.apply_rope_fusion=True M.override_transformer_config.bias_activation_fusion=True M.override_transformer_config.bias_dropout_fusion=True
          M.override_transformer_config.deallocate_pipeline_outputs=True M.override_transformer_config.gradient_accumulation_fusion=True
          M.override_transformer_config.masked_softmax_fusion=True M.override_transformer_config.persist_layer_norm=True M.param_offload=True
          M.pipeline_model_parallel_size=1 M.tensor_model_parallel_size=4 A.actor.ppo_max_token_len_per_gpu=10240 A.actor.ppo_mini_batch_size=32
          A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.path=Qwen2.5-Math-7B A.ref.log_prob_max_token_len_per_gpu=10240
          A.ref.megatron.param_offload=True R.enable_chunked_prefill=True R.gpu_memory_utilization=0.7 R.log_prob_max_token_len_per_gpu=10240
          R.max_num_batched_tokens=10240 R.n=16 R.tensor_model_parallel_size=4 algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
          data.max_prompt_length=2048 data.max_response_length=8192 data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=4
          trainer.save_freq=100 trainer.test_freq=10
        version: '0.5'
    7b-22:
      path: DAPO_7B/22.mcore_4node_tp2cp2.sh
      read:
        sha256: 136339d5a3caffaf44ea7485dcadd81d69c7d76cff8134d7b9a5117d8c9862d2
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.context_parallel_size=2 M.grad_offload=True M.optimizer_offload=True
          M.override_transformer_config.apply_rope_fusion=True M.override_transformer_config.bias_activation_fusion=True M.override_transformer_config.bias_dropout_fusion=True
          M.override_transformer_config.deallocate_pipeline_outputs=True M.override_transformer_config.gradient_accumulation_fusion=True
          M.override_transformer_config.masked_softmax_fusion=True M.override_transformer_config.persist_layer_norm=True M.param_offload=True
          M.pipeline_model_parallel_size=1 M.tensor_model_parallel_size=2 A.actor.ppo_max_token_len_per_gpu=10240 A.actor.ppo_mini_batch_size=32
          A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.path=Qwen2.5-Math-7B A.ref.log_prob_max_token_len_per_gpu=40960
          A.ref.megatron.param_offload=True R.enable_chunked_prefill=True R.gpu_memory_utilization=0.5 R.log_prob_max_token_len_per_gpu=40960
          R.max_num_batched_tokens=10240 R.n=16 R.name=vllm R.tensor_model_parallel_size=1 algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
          data.max_prompt_length=2048 data.max_response_length=8192 data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=4
          trainer.save_freq=100 trainer.test_freq=10
        version: '0.5'
    30b-2:
      path: DAPO_MOE30B/2.fsdp_baseline_8node.sh
      read:
        sha256: 8a154d77eaa2fa131e89423008d8fa2c46a308574ec3e6dc550e99d673baf47a
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.fsdp_config.fsdp_size=32 A.actor.fsdp_config.optimizer_offload=True A.actor.fsdp_config.param_offload=True
          A.actor.loss_agg_mode=token-mean A.actor.ppo_max_token_len_per_gpu=20480 A.actor.ppo_mini_batch_size=32 A.actor.ulysses_sequence_parallel_size=4
          A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True A.model.path=Qwen3-30B-A3B-Base
          A.model.use_remove_padding=True A.ref.log_prob_max_token_len_per_gpu=30720 A.ref.log_prob_use_dynamic_bsz=True R.enable_chunked_prefill=True
          R.gpu_memory_utilization=0.80 R.log_prob_max_token_len_per_gpu=30720 R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=10240
          R.n=16 R.tensor_model_parallel_size=4 algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False data.max_prompt_length=2048
          data.max_response_length=8192 data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=8 trainer.save_freq=1000
          trainer.test_freq=10 trainer.total_training_steps=300
        version: '0.5'
    30b-3:
      path: DAPO_MOE30B/3.megatron_2node.sh
      read:
        sha256: b5d2f924729730ab5b7b533aad2d23eba1d850845c69929b07067a926fc3ebf7
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.expert_model_parallel_size=16 M.expert_tensor_parallel_size=1
          M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.apply_rope_fusion=True M.param_offload=True
          M.pipeline_model_parallel_size=1 M.tensor_model_parallel_size=4 A.actor.ppo_max_token_len_per_gpu=10240 A.actor.ppo_mini_batch_size=32
          A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True A.model.path=Qwen3-30B-A3B-Base
          A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=102400 A.ref.log_prob_use_dynamic_bsz=True A.ref.megatron.param_offload=True
          R.enable_chunked_prefill=True R.gpu_memory_utilization=0.8 R.log_prob_max_token_len_per_gpu=102400 R.log_prob_use_dynamic_bsz=True
          R.max_num_batched_tokens=10240 R.n=16 R.tensor_model_parallel_size=4 algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
          data.max_prompt_length=2048 data.max_response_length=8192 data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=2
          trainer.save_freq=100 trainer.test_freq=10
        version: '0.5'
    30b-4:
      path: DAPO_MOE30B/4.megatron_2node_tp4ep8.sh
      read:
        sha256: df02500eee34ab3fbce2825261ee60351c4421ce0205f2b65262005e0a262a42
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.expert_model_parallel_size=8 M.expert_tensor_parallel_size=1
          M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.apply_rope_fusion=True M.param_offload=True
          M.pipeline_model_parallel_size=1 M.tensor_model_parallel_size=4 A.actor.ppo_max_token_len_per_gpu=10240 A.actor.ppo_mini_batch_size=32
          A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True A.model.path=Qwen3-30B-A3B-Base
          A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=30720 A.ref.log_prob_use_dynamic_bsz=True A.ref.megatron.param_offload=True
          R.enable_chunked_prefill=True R.gpu_memory_utilization=0.8 R.log_prob_max_token_len_per_gpu=30720 R.log_prob_use_dynamic_bsz=True
          R.max_num_batched_tokens=10240 R.n=16 R.tensor_model_parallel_size=2 algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
          data.max_prompt_length=2048 data.max_response_length=8192 data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=2
          trainer.save_freq=100 trainer.test_freq=10
        version: '0.5'
    30b-5:
      path: DAPO_MOE30B/5.megatron_2node_seqlen2.sh
      read:
        sha256: 7db6c3859ffbd303bb8b8896bfb36e5d2aca6f8cfacaad0a70976a23ec107c8a
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.expert_model_parallel_size=16 M.expert_tensor_parallel_size=1
          M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.apply_rope_fusion=True M.param_offload=True
          M.pipeline_model_parallel_size=1 M.tensor_model_parallel_size=4 A.actor.ppo_max_token_len_per_gpu=15360 A.actor.ppo_mini_batch_size=32
          A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True A.model.path=Qwen3-30B-A3B-Base
          A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=102400 A.ref.log_prob_use_dynamic_bsz=True A.ref.megatron.param_offload=True
          R.enable_chunked_prefill=True R.gpu_memory_utilization=0.8 R.log_prob_max_token_len_per_gpu=102400 R.log_prob_use_dynamic_bsz=True
          R.max_num_batched_tokens=10240 R.n=16 R.tensor_model_parallel_size=4 algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
          data.max_prompt_length=2048 data.max_response_length=8192 data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=2
          trainer.save_freq=100 trainer.test_freq=10
        version: '0.5'
    30b-7:
      path: DAPO_MOE30B/7.megatron_4node_tp4ep32.sh
      read:
        sha256: db8af189cf8dde6be0554c9758ffed1b14a46a0fc3c6e334c39e89aa86485b7d
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.expert_model_parallel_size=32 M.expert_tensor_parallel_size=1
          M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.apply_rope_fusion=True M.param_offload=True
          M.pipeline_model_parallel_size=1 M.tensor_model_parallel_size=4 A.actor.ppo_max_token_len_per_gpu=15360 A.actor.ppo_mini_batch_size=32
          A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True A.model.path=Qwen3-30B-A3B-Base
          A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=102400 A.ref.log_prob_use_dynamic_bsz=True A.ref.megatron.param_offload=True
          R.enable_chunked_prefill=True R.gpu_memory_utilization=0.7 R.log_prob_max_token_len_per_gpu=102400 R.log_prob_use_dynamic_bsz=True
          R.max_num_batched_tokens=10240 R.n=16 R.tensor_model_parallel_size=2 algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
          data.max_prompt_length=2048 data.max_response_length=8192 data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=4
          trainer.save_freq=100 trainer.test_freq=10
        version: '0.5'
    30b-8:
      path: DAPO_MOE30B/8.megatron_4node_tp2ep8_full.sh
      read:
        sha256: 5fed0cb2f52053628582d8075f8ddf1d0ca69b2d147cf6cdc38c308db4dfda95
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.expert_model_parallel_size=8 M.expert_tensor_parallel_size=1
          M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.apply_rope_fusion=True M.override_transformer_config.recompute_granularity=full
          M.override_transformer_config.recompute_method=uniform M.override_transformer_config.recompute_num_layers=1 M.param_offload=True
          M.pipeline_model_parallel_size=1 M.tensor_model_parallel_size=2 A.actor.ppo_max_token_len_per_gpu=10240 A.actor.ppo_mini_batch_size=32
          A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True A.model.path=Qwen3-30B-A3B-Base
          A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=102400 A.ref.log_prob_use_dynamic_bsz=True A.ref.megatron.param_offload=True
          R.enable_chunked_prefill=True R.gpu_memory_utilization=0.5 R.log_prob_max_token_len_per_gpu=102400 R.log_prob_use_dynamic_bsz=True
          R.max_num_batched_tokens=10240 R.n=16 R.tensor_model_parallel_size=4 algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
          data.max_prompt_length=2048 data.max_response_length=8192 data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=4
          trainer.save_freq=100 trainer.test_freq=10
        version: '0.5'
    30b-9:
      path: DAPO_MOE30B/9.megatron_4node_tp4ep8.sh
      read:
        sha256: 7682d863dce3ee7ea2f085d52a4a0f5babaa336815cc2996ee253e6c1e79595e
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.expert_model_parallel_size=8 M.expert_tensor_parallel_size=1
          M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.apply_rope_fusion=True M.param_offload=True
          M.pipeline_model_parallel_size=1 M.tensor_model_parallel_size=4 A.actor.ppo_max_token_len_per_gpu=15360 A.actor.ppo_mini_batch_size=32
          A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True A.model.path=Qwen3-30B-A3B-Base
          A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=102400 A.ref.log_prob_use_dynamic_bsz=True A.ref.megatron.param_offload=True
          R.enable_chunked_prefill=True R.gpu_memory_utilization=0.5 R.log_prob_max_token_len_per_gpu=102400 R.log_prob_use_dynamic_bsz=True
          R.max_num_batched_tokens=10240 R.n=16 R.tensor_model_parallel_size=2 algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
          data.max_prompt_length=2048 data.max_response_length=8192 data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=4
          trainer.save_freq=100 trainer.test_freq=10
        version: '0.5'
    30b-17:
      path: DAPO_MOE30B/17.megatron_4node_ep8_deepep.sh
      read:
        sha256: 6b72dfff40e39a9f00534c7086005940090e11def0b91fcd7beda2a115bf29d3
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.context_parallel_size=1 M.expert_model_parallel_size=8
          M.expert_tensor_parallel_size=1 M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.apply_rope_fusion=True
          M.override_transformer_config.bias_activation_fusion=True M.override_transformer_config.bias_dropout_fusion=True
          M.override_transformer_config.deallocate_pipeline_outputs=True M.override_transformer_config.gradient_accumulation_fusion=True
          M.override_transformer_config.masked_softmax_fusion=True M.override_transformer_config.moe_enable_deepep=True M.override_transformer_config.moe_grouped_gemm=True
          M.override_transformer_config.moe_permute_fusion=True M.override_transformer_config.moe_router_dtype=fp32 M.override_transformer_config.moe_token_dispatcher_type=flex
          M.override_transformer_config.persist_layer_norm=True M.override_transformer_config.recompute_granularity=selective
          'M.override_transformer_config.recompute_modules=[core_attn,moe_act,layernorm,mlp,moe]' M.param_offload=True M.pipeline_model_parallel_size=1
          M.tensor_model_parallel_size=1 A.actor.ppo_max_token_len_per_gpu=10240 A.actor.ppo_mini_batch_size=128 A.actor.use_dynamic_bsz=True
          A.actor.use_kl_loss=False A.model.path=Qwen3-30B-A3B-Base A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=10240
          A.ref.megatron.param_offload=True R.enable_chunked_prefill=True R.gpu_memory_utilization=0.5 R.log_prob_max_token_len_per_gpu=10240
          R.max_num_batched_tokens=10240 R.n=16 R.tensor_model_parallel_size=4 algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
          data.max_prompt_length=2048 data.max_response_length=8192 data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=4
          trainer.save_freq=100 trainer.test_freq=10
        version: '0.5'
    235b-2:
      path: DAPO_MOE235B/2.32node_tp4pp8ep32_full.sh
      read:
        sha256: c41d5de994892bd5a6f80034cae8e6554210a3d52b206e59f6e641fcbddb9ca2
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.expert_model_parallel_size=32 M.expert_tensor_parallel_size=1
          M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.apply_rope_fusion=True M.override_transformer_config.num_layers_in_first_pipeline_stage=11
          M.override_transformer_config.num_layers_in_last_pipeline_stage=11 M.override_transformer_config.recompute_granularity=full
          M.override_transformer_config.recompute_method=uniform M.override_transformer_config.recompute_num_layers=1 M.param_offload=True
          M.pipeline_model_parallel_size=8 M.tensor_model_parallel_size=4 A.actor.ppo_max_token_len_per_gpu=10240 A.actor.ppo_mini_batch_size=32
          A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True A.model.path=Qwen3-235B-A22B
          A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=102400 A.ref.log_prob_use_dynamic_bsz=True A.ref.megatron.param_offload=True
          R.enable_chunked_prefill=True R.gpu_memory_utilization=0.7 R.log_prob_max_token_len_per_gpu=102400 R.log_prob_use_dynamic_bsz=True
          R.max_num_batched_tokens=10240 R.n=16 R.tensor_model_parallel_size=16 algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
          data.max_prompt_length=2048 data.max_response_length=8192 data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=32
          trainer.save_freq=100 trainer.test_freq=10
        version: '0.5'
  runs:
    grpo-2:
      file: grpo
      tokens: [100, 607]
      set: layout=4 offload=False,False recompute=null
      s: [280, 92, 41.7, null, 102]
    grpo-3:
      like: grpo-7
      set: layout=4,1,2
      s: [1516, 120.8, null, null, 880.6]
    grpo-4: {like: grpo-7, set: 'layout=2,1,2 engines=1,0.8', fits: false}
    grpo-5: {like: grpo-7, set: 'layout=2,1,2 engines=1,0.5', fits: false}
    grpo-6:
      like: grpo-5
      set: offload=True,True
      s: [756.1, 119, 130.4, null, 406.9]
    grpo-7:
      like: grpo-2
      set: dynamic=False,False,False
      s: [581.3, 115.7, null, null, 300.2]
    grpo-8:
      like: grpo-7
      set: offload=True,True R.enforce_eager=False
      s: [552, 84.8, null, null, 300.7]
    grpo-9:
      like: grpo-10
      set: offload=True,True
      s: [457.8, 118.8, null, null, 219]
    grpo-10: {like: grpo-7, set: layout=2, fits: false}
    grpo-11: {like: grpo-10, set: recompute=full, fits: false}
    grpo-12:
      like: grpo-9
      set: recompute=full
      s: [464.4, 91.6, null, null, 252.8]
    grpo-13:
      like: grpo-2
      set: offload=True,True
      s: [406.3, 185.5, null, null, 124.6]
    grpo-14:
      file: grpo
      tokens: [100, 607]
      set: budgets=10240,30720,30720
      s: [318.3, 113.7, null, null, 122.2]
    7b-2:
      like: 7b-14
      set: engines=4
      s: [746, 485, 55, null, 201]
    7b-3:
      like: 7b-4
      set: dynamic=False,False,False micro=4,10
      s: [711, 339, 106, null, 261]
    7b-4:
      like: 7b-7
      set: layout=4,2 engines=4 budgets=20480,30720
      s: [708, 390, 107, null, 205]
    7b-7:
      like: 7b-9
      set: nodes=1 budgets=20480,61440
      s: [401, 161, 67, null, 167]
    7b-8:
      like: 7b-9
      set: nodes=2
      s: [249, 111, 38, null, 93]
    7b-9:
      file: 7b-9
      tokens: [160, 1210]
      s: [175, 90, 24, null, 55]
    7b-10:
      like: 7b-15
      set: engines=4
      s: [203, 121, 17, null, 60]
    7b-12:
      like: 7b-9
      set: nodes=1 layout=4,2
      s: [426, 162, 74, null, 185]
    7b-14:
      like: 7b-15
      set: nodes=1
      s: [418, 154, 55, null, 202]
    7b-15:
      file: 7b-15
      tokens: [160, 1210]
      s: [171, 88, 17, null, 60]
    7b-16:
      file: 7b-16
      tokens: [160, 1210]
      set: budgets=10240,30720
      s: [389, 158, 57, null, 168]
    7b-17:
      like: 7b-16
      set: layout=2,1,2
      s: [402, 163, 65, null, 169]
    7b-18:
      file: 7b-18
      tokens: [160, 1210]
      s: [196, 97, 28, null, 66]
    7b-19:
      file: 7b-19
      gpu: H20
      tokens: [160, 1030]
      s: [336, 132, 58, null, 137]
    7b-20:
      like: 7b-22
      tokens: [160, 1360]
      set: budgets=10240,30720
      s: [400, 162, 55, null, 174]
    7b-22:
      file: 7b-22
      gpu: H20
      tokens: [160, 750]
      s: [300, null, null, null, 100]
    30b-2:
      file: 30b-2
      tokens: [160, 930]
      s: [522, 334, 16, null, 167]
    30b-3:
      file: 30b-3
      tokens: [160, 930]
      s: [633, 420, 63, null, 175]
    30b-4:
      file: 30b-4
      tokens: [160, 930]
      s: [562, 355, 41, null, 160]
    30b-5:
      file: 30b-5
      tokens: [160, 930]
      s: [669, 436, 64, null, 164]
    30b-7:
      file: 30b-7
      tokens: [160, 930]
      s: [486, 331, 45, null, 105]
    30b-8:
      file: 30b-8
      tokens: [160, 930]
      s: [466, 356, 23, null, 83]
    30b-9:
      file: 30b-9
      tokens: [160, 930]
      s: [530, 425, 25, null, 76]
    30b-17:
      file: 30b-17
      gpu: H20
      tokens: [160, 1040]
      s: [602, 448, 41, null, 122]
    235b-2:
      file: 235b-2
      tokens: [160, 6800]
      s: [4410, 3360, 333, null, 704]
  pairs:
  - [dynamic batching, grpo-7, grpo-2]
  - [dynamic batching, grpo-12, grpo-14]
  - [CUDA graphs, grpo-7, grpo-8]
  - [trainer layout, grpo-3, grpo-7]
  - [trainer layout, grpo-6, grpo-9]
  - [recomputation, grpo-12, grpo-9]
  - [no offloading, grpo-13, grpo-2]
  - [rollout TP, 7b-2, 7b-14]
  - [rollout TP, 7b-10, 7b-15]
  - [rollout TP, 7b-19, 7b-20]
  - [dynamic batching, 7b-3, 7b-4]
  - [trainer layout, 7b-12, 7b-7]
  - [trainer layout, 7b-17, 7b-16]
  - [trainer layout, 7b-18, 7b-9]
  - [GPUs, 7b-7, 7b-8]
  - [GPUs, 7b-8, 7b-9]
  - [GPUs, 7b-14, 7b-15]
  - [rollout TP, 30b-3, 30b-4]
  - [rollout TP, 30b-8, 30b-9]
  - [token budget, 30b-3, 30b-5]
- name: ByteDance's verl practice
  address: https://github.com/ISEEKYAN/verl_megatron_practice/blob/dfd811a/dapo14b.csv
  note: >-
    With dapo32b.csv. These rows are another team's than the rest of that repository, on its own cluster and with logged lengths.
    The runs of a pair differ in their lengths too. The number of generation batches is not published.
  version: '0.5'
  gpu: H20
  repository: ISEEKYAN/verl_megatron_practice
  commit: dfd811a
  files:
    14b-3:
      path: DAPO-14B/3.fsdp_4node_sp4tp4.sh
      read:
        sha256: bd75f813acde8ae51085dc9a84cebb2428022d2326dc1dc4dde0cd77815bdc8d
        program: recipe.dapo.main_dapo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.fsdp_config.fsdp_size=32 A.actor.fsdp_config.optimizer_offload=True A.actor.fsdp_config.param_offload=True
          A.actor.loss_agg_mode=token-mean A.actor.ppo_max_token_len_per_gpu=22528 A.actor.ppo_mini_batch_size=32 A.actor.ulysses_sequence_parallel_size=4
          A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True A.model.path=Qwen2.5-14B
          A.model.use_remove_padding=True A.ref.log_prob_max_token_len_per_gpu=22528 A.ref.log_prob_use_dynamic_bsz=True R.enable_chunked_prefill=True
          R.gpu_memory_utilization=0.80 R.log_prob_max_token_len_per_gpu=22528 R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=22528
          R.n=16 R.tensor_model_parallel_size=4 algorithm.adv_estimator=grpo algorithm.filter_groups.enable=True algorithm.use_kl_in_reward=False
          data.gen_batch_size=1536 data.max_prompt_length=2048 data.max_response_length=20480 data.train_batch_size=512 trainer.n_gpus_per_node=8
          trainer.nnodes=4 trainer.test_freq=5
        version: '0.5'
    14b-5:
      path: DAPO-14B/5.fsdp_4node_sp4tp4.sh
      read:
        sha256: 7ea41f3122260198f41f08598015f986ceff9ca85e7a8e05d81b6674af5323ec
        program: recipe.dapo.main_dapo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.fsdp_config.fsdp_size=32 A.actor.fsdp_config.optimizer_offload=True A.actor.fsdp_config.param_offload=True
          A.actor.loss_agg_mode=token-mean A.actor.ppo_max_token_len_per_gpu=22528 A.actor.ppo_mini_batch_size=32 A.actor.ulysses_sequence_parallel_size=4
          A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True A.model.path=Qwen3-14B-Base
          A.model.use_remove_padding=True A.ref.log_prob_max_token_len_per_gpu=22528 A.ref.log_prob_use_dynamic_bsz=True R.enable_chunked_prefill=True
          R.gpu_memory_utilization=0.80 R.log_prob_max_token_len_per_gpu=22528 R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=22528
          R.n=16 R.tensor_model_parallel_size=4 algorithm.adv_estimator=grpo algorithm.filter_groups.enable=True algorithm.use_kl_in_reward=False
          data.gen_batch_size=1536 data.max_prompt_length=2048 data.max_response_length=20480 data.train_batch_size=512 trainer.n_gpus_per_node=8
          trainer.nnodes=4 trainer.test_freq=5
        version: '0.5'
    14b-7:
      path: DAPO-14B/7.mcore_4node_tp8pp2.sh
      read:
        sha256: 724f8c125af7eaf81552c681d41938bdeb2606be3bfbcd82daca04be81c375da
        program: recipe.dapo.main_dapo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.apply_rope_fusion=True
          M.param_offload=True M.pipeline_model_parallel_size=2 M.tensor_model_parallel_size=8 A.actor.ppo_max_token_len_per_gpu=22528
          A.actor.ppo_mini_batch_size=32 A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True
          A.model.path=Qwen2.5-14B A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=22528 A.ref.log_prob_use_dynamic_bsz=True
          A.ref.megatron.param_offload=True R.enable_chunked_prefill=True R.gpu_memory_utilization=0.8 R.log_prob_max_token_len_per_gpu=22528
          R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=22528 R.n=16 R.tensor_model_parallel_size=4 algorithm.adv_estimator=grpo
          algorithm.filter_groups.enable=True algorithm.use_kl_in_reward=False data.max_prompt_length=2048 data.max_response_length=20480
          data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=4
        version: '0.5'
    14b-9:
      path: DAPO-14B/9.mcore_4node_tp4pp1cp2.sh
      read:
        sha256: 8e484ff63d7008a727f107d2fccf4298989b484cbc3b1a425a85c5aa400b2d69
        program: recipe.dapo.main_dapo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.context_parallel_size=2 M.grad_offload=True M.optimizer_offload=True
          M.override_transformer_config.apply_rope_fusion=True M.param_offload=True M.pipeline_model_parallel_size=1 M.tensor_model_parallel_size=4
          A.actor.ppo_max_token_len_per_gpu=22528 A.actor.ppo_mini_batch_size=32 A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False
          A.model.enable_gradient_checkpointing=True A.model.path=Qwen3-14B-Base A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=22528
          A.ref.log_prob_use_dynamic_bsz=True A.ref.megatron.param_offload=True R.enable_chunked_prefill=True R.gpu_memory_utilization=0.8
          R.log_prob_max_token_len_per_gpu=22528 R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=22528 R.n=16 R.tensor_model_parallel_size=4
          algorithm.adv_estimator=grpo algorithm.filter_groups.enable=True algorithm.use_kl_in_reward=False data.max_prompt_length=2048
          data.max_response_length=20480 data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=4 trainer.test_freq=5
        version: '0.5'
    32b-5:
      path: DAPO-32B/5.fsdp_4node_sp8tp4.sh
      read:
        sha256: 150c3abbc05900cb839f61abceb9fb35777060eb84e0ae1c051c174ad2930b9e
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.fsdp_config.fsdp_size=32 A.actor.fsdp_config.optimizer_offload=True A.actor.fsdp_config.param_offload=True
          A.actor.loss_agg_mode=token-mean A.actor.ppo_max_token_len_per_gpu=22528 A.actor.ppo_mini_batch_size=32 A.actor.ulysses_sequence_parallel_size=8
          A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True A.model.path=Qwen2.5-32B
          A.model.use_fused_kernels=True A.model.use_remove_padding=True A.ref.log_prob_max_token_len_per_gpu=22528 A.ref.log_prob_use_dynamic_bsz=True
          R.enable_chunked_prefill=True R.enforce_eager=True R.free_cache_engine=True R.gpu_memory_utilization=0.80 R.log_prob_max_token_len_per_gpu=22528
          R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=22528 R.n=16 R.name=vllm R.tensor_model_parallel_size=4
          algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False data.max_prompt_length=2048 data.max_response_length=20480
          data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=4
        version: '0.5'
    32b-6:
      path: DAPO-32B/6.mcore_4node_tp8pp2.sh
      read:
        sha256: 2e1fef6f52cfaaa6ebff6d0254682621ba442aba45d0c08b3cbb4ef669e23600
        program: recipe.dapo.main_dapo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.context_parallel_size=1 M.grad_offload=True M.optimizer_offload=True
          M.override_transformer_config.apply_rope_fusion=True M.param_offload=True M.pipeline_model_parallel_size=2 M.tensor_model_parallel_size=8
          A.actor.ppo_max_token_len_per_gpu=22528 A.actor.ppo_mini_batch_size=32 A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False
          A.model.enable_gradient_checkpointing=True A.model.path=Qwen2.5-32B A.model.use_fused_kernels=True A.ref.log_prob_max_token_len_per_gpu=22528
          A.ref.log_prob_use_dynamic_bsz=True A.ref.megatron.param_offload=True R.enable_chunked_prefill=True R.gpu_memory_utilization=0.9
          R.log_prob_max_token_len_per_gpu=22528 R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=22528 R.n=16 R.tensor_model_parallel_size=4
          algorithm.adv_estimator=grpo algorithm.filter_groups.enable=True algorithm.use_kl_in_reward=False data.max_prompt_length=2048
          data.max_response_length=20480 data.train_batch_size=512 trainer.n_gpus_per_node=8 trainer.nnodes=4 trainer.save_freq=50
          trainer.test_freq=50
        version: '0.5'
  runs:
    14b-2:
      like: 14b-3
      tokens: [157, 774]
      set: sp=8
      s: [799.8, 473.1, null, null, 239.5]
    14b-3:
      file: 14b-3
      tokens: [157, 763]
      s: [817.5, 491.2, null, null, 244.7]
    14b-4:
      like: 14b-5
      tokens: [157, 3344]
      set: sp=8
      s: [4810.9, 3506.3, null, null, 1019.5]
    14b-5:
      file: 14b-5
      tokens: [157, 3210]
      s: [4608.7, 3265.5, null, null, 1068.3]
    14b-6:
      like: 14b-5
      tokens: [157, 3656]
      set: engines=2
      s: [5230.5, 3684.5, null, null, 1226.4]
    14b-7:
      file: 14b-7
      tokens: [157, 791]
      s: [872.6, 469.9, null, null, 265.3]
    14b-8:
      like: 14b-9
      tokens: [157, 3510]
      set: layout=4,1,1
      s: [4398.4, 2385.8, null, null, 933.8]
    14b-9:
      file: 14b-9
      tokens: [157, 3131]
      s: [3289.9, 2240.5, null, null, 770.0]
    14b-10:
      like: 14b-9
      tokens: [157, 3041]
      set: layout=8,2,1
      s: [3459.6, 2337.7, null, null, 799.4]
    14b-11:
      like: 14b-9
      tokens: [157, 3645]
      set: layout=8,1,2
      s: [3858.0, 2582.1, null, null, 905.9]
    32b-2:
      like: 32b-5
      tokens: [170, 1827]
      set: nodes=8 A.actor.fsdp_config.fsdp_size=64
      s: [2001.1, 1253.3, 152.1, null, 576.2]
    32b-3:
      like: 32b-2
      tokens: [170, 2819]
      set: engines=8
      s: [3482.7, 2310.7, 228.6, null, 917.9]
    32b-4:
      like: 32b-5
      tokens: [170, 1490]
      set: nodes=8
      s: [1434.4, 817.2, 127.4, null, 473.7]
    32b-5:
      file: 32b-5
      tokens: [170, 1354]
      s: [2257.1, 1203.1, 218.1, null, 819.3]
    32b-6:
      file: 32b-6
      tokens: [170, 1544]
      set: engines=8
      s: [2527.3, 1360.0, 315.4, null, 840.3]
    32b-7:
      like: 32b-6
      tokens: [170, 1430]
      set: nodes=8
      s: [1702.9, 1094.5, 172.2, null, 422.2]
  pairs:
  - [trainer layout, 14b-2, 14b-3]
  - [trainer layout, 14b-4, 14b-5]
  - [trainer layout, 14b-8, 14b-9]
  - [trainer layout, 14b-11, 14b-9]
  - [rollout TP, 14b-5, 14b-6]
  - [rollout TP, 32b-3, 32b-2]
  - [GPUs, 32b-5, 32b-4]
  - [GPUs, 32b-6, 32b-7]
- name: THisisPX
  address: https://github.com/THisisPX/verl_cambricon
  note: >-
    With the same author's fork of slime. The times are from tensorboard_log in each. A run has the script of its day, and
    sl-run16 and sl-run32 were matched to theirs by date alone.
  gpu: A100-40GB
  repository: THisisPX/verl_cambricon
  files:
    mem50:
      commit: 5a6519ae
      path: examples/grpo_trainer/run_qwen3_4b_megatron_perf_test.sh
      read:
        sha256: 2649ac439a536b41abd35e8d02b95417b8b3fb80de60ea3115cee8bf46f0ac6b
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.context_parallel_size=1 M.expert_model_parallel_size=1
          M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.recompute_granularity=full M.override_transformer_config.recompute_method=uniform
          M.override_transformer_config.recompute_num_layers=1 M.param_offload=True M.pipeline_model_parallel_size=1 M.sequence_parallel=True
          M.tensor_model_parallel_size=2 M.use_remove_padding=True A.actor.policy_loss.loss_mode=vanilla A.actor.ppo_epochs=1
          A.actor.ppo_max_token_len_per_gpu=12288 A.actor.ppo_mini_batch_size=8 A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False
          A.model.enable_gradient_checkpointing=True A.model.lora.rank=0 'A.model.lora.target_modules=['"'"'linear_qkv'"'"',
          '"'"'linear_proj'"'"', '"'"'linear_fc1'"'"', '"'"'linear_fc2'"'"']' A.model.lora_rank=0 A.model.path=Qwen3-4B A.model.target_modules=all-linear
          A.model.use_remove_padding=True R.agent.default_agent_loop=single_turn_agent R.data_parallel_size=1 R.enable_prefix_caching=True
          R.enforce_eager=True R.expert_parallel_size=1 R.free_cache_engine=True R.gpu_memory_utilization=0.5 R.log_prob_max_token_len_per_gpu=12288
          R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=8192 R.max_num_seqs=32 R.mode=async R.multi_turn.enable=False
          R.n=16 R.name=vllm R.pipeline_model_parallel_size=1 R.tensor_model_parallel_size=2 algorithm.adv_estimator=grpo
          algorithm.norm_adv_by_std_in_grpo=True algorithm.rollout_correction.bypass_mode=False algorithm.use_kl_in_reward=False
          data.max_prompt_length=1024 data.max_response_length=8192 data.train_batch_size=8 model_engine=megatron trainer.balance_batch=True
          trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.save_freq=9999 trainer.test_freq=9999 trainer.total_training_steps=8
          trainer.val_only=False
        version: '0.8'
    tp2:
      commit: eed8caf4
      path: examples/grpo_trainer/run_qwen3_4b_megatron_perf_test.sh
      read:
        sha256: 4faf6aa6f01dc594e4cc322546f88bf25ee2e17aff86077eb8e5a28e34807538
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.context_parallel_size=1 M.expert_model_parallel_size=1
          M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.recompute_granularity=full M.override_transformer_config.recompute_method=uniform
          M.override_transformer_config.recompute_num_layers=1 M.param_offload=True M.pipeline_model_parallel_size=1 M.sequence_parallel=True
          M.tensor_model_parallel_size=2 M.use_remove_padding=True A.actor.policy_loss.loss_mode=vanilla A.actor.ppo_epochs=1
          A.actor.ppo_max_token_len_per_gpu=12288 A.actor.ppo_mini_batch_size=8 A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False
          A.model.enable_gradient_checkpointing=True A.model.lora.rank=0 'A.model.lora.target_modules=['"'"'linear_qkv'"'"',
          '"'"'linear_proj'"'"', '"'"'linear_fc1'"'"', '"'"'linear_fc2'"'"']' A.model.lora_rank=0 A.model.path=Qwen3-4B A.model.target_modules=all-linear
          A.model.use_remove_padding=True R.agent.default_agent_loop=single_turn_agent R.data_parallel_size=1 R.enable_prefix_caching=True
          R.enforce_eager=True R.expert_parallel_size=1 R.free_cache_engine=True R.gpu_memory_utilization=0.35 R.log_prob_max_token_len_per_gpu=12288
          R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=8192 R.max_num_seqs=32 R.mode=async R.multi_turn.enable=False
          R.n=16 R.name=vllm R.pipeline_model_parallel_size=1 R.tensor_model_parallel_size=2 algorithm.adv_estimator=grpo
          algorithm.norm_adv_by_std_in_grpo=True algorithm.rollout_correction.bypass_mode=False algorithm.use_kl_in_reward=False
          data.max_prompt_length=1024 data.max_response_length=8192 data.train_batch_size=8 model_engine=megatron trainer.balance_batch=True
          trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.save_freq=9999 trainer.test_freq=9999 trainer.total_training_steps=8
          trainer.val_only=False
        version: '0.8'
    tp4:
      commit: 55422f6a
      path: examples/grpo_trainer/run_qwen3_4b_megatron_perf_test.sh
      read:
        sha256: dcfbaad0380ebc9c6e5c90afda1c907e64cdef96df4f8646ec55181aa613231c
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.context_parallel_size=1 M.expert_model_parallel_size=1
          M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.recompute_granularity=full M.override_transformer_config.recompute_method=uniform
          M.override_transformer_config.recompute_num_layers=1 M.param_offload=True M.pipeline_model_parallel_size=1 M.sequence_parallel=True
          M.tensor_model_parallel_size=4 M.use_remove_padding=True A.actor.policy_loss.loss_mode=vanilla A.actor.ppo_epochs=1
          A.actor.ppo_max_token_len_per_gpu=12288 A.actor.ppo_mini_batch_size=8 A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False
          A.model.enable_gradient_checkpointing=True A.model.lora.rank=0 'A.model.lora.target_modules=['"'"'linear_qkv'"'"',
          '"'"'linear_proj'"'"', '"'"'linear_fc1'"'"', '"'"'linear_fc2'"'"']' A.model.lora_rank=0 A.model.path=Qwen3-4B A.model.target_modules=all-linear
          A.model.use_remove_padding=True R.agent.default_agent_loop=single_turn_agent R.data_parallel_size=1 R.enable_prefix_caching=True
          R.enforce_eager=True R.expert_parallel_size=1 R.free_cache_engine=True R.gpu_memory_utilization=0.35 R.log_prob_max_token_len_per_gpu=12288
          R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=8192 R.max_num_seqs=32 R.mode=async R.multi_turn.enable=False
          R.n=16 R.name=vllm R.pipeline_model_parallel_size=1 R.tensor_model_parallel_size=2 algorithm.adv_estimator=grpo
          algorithm.norm_adv_by_std_in_grpo=True algorithm.rollout_correction.bypass_mode=False algorithm.use_kl_in_reward=False
          data.max_prompt_length=1024 data.max_response_length=8192 data.train_batch_size=8 model_engine=megatron trainer.balance_batch=True
          trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.save_freq=9999 trainer.test_freq=9999 trainer.total_training_steps=8
          trainer.val_only=False
        version: '0.8'
    sglang:
      commit: d6e0ac67
      path: examples/grpo_trainer/run_qwen3_4b_megatron_sglang_perf_test.sh
      read:
        sha256: 47b69ce4de13943edfa889da89437959896a2ff18f3c8829076ca9ced59b5039
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.context_parallel_size=1 M.expert_model_parallel_size=1
          M.grad_offload=True M.optimizer_offload=True M.override_transformer_config.recompute_granularity=full M.override_transformer_config.recompute_method=uniform
          M.override_transformer_config.recompute_num_layers=1 M.param_offload=True M.pipeline_model_parallel_size=1 M.sequence_parallel=True
          M.tensor_model_parallel_size=4 M.use_remove_padding=True A.actor.policy_loss.loss_mode=vanilla A.actor.ppo_epochs=1
          A.actor.ppo_max_token_len_per_gpu=12288 A.actor.ppo_mini_batch_size=8 A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False
          A.model.enable_gradient_checkpointing=True A.model.lora.rank=0 'A.model.lora.target_modules=['"'"'linear_qkv'"'"',
          '"'"'linear_proj'"'"', '"'"'linear_fc1'"'"', '"'"'linear_fc2'"'"']' A.model.lora_rank=0 A.model.path=Qwen3-4B A.model.target_modules=all-linear
          A.model.use_remove_padding=True R.agent.default_agent_loop=single_turn_agent R.data_parallel_size=1 R.enable_prefix_caching=True
          R.enforce_eager=True R.expert_parallel_size=1 R.free_cache_engine=True R.gpu_memory_utilization=0.35 R.log_prob_max_token_len_per_gpu=12288
          R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=8192 R.max_num_seqs=32 R.mode=async R.multi_turn.enable=False
          R.n=16 R.name=sglang R.pipeline_model_parallel_size=1 R.tensor_model_parallel_size=2 algorithm.adv_estimator=grpo
          algorithm.norm_adv_by_std_in_grpo=True algorithm.rollout_correction.bypass_mode=False algorithm.use_kl_in_reward=False
          data.max_prompt_length=1024 data.max_response_length=8192 data.train_batch_size=8 model_engine=megatron trainer.balance_batch=True
          trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.save_freq=9999 trainer.test_freq=9999 trainer.total_training_steps=8
          trainer.val_only=False
        version: '0.8'
    async:
      commit: d6e0ac67
      path: examples/grpo_trainer/run_qwen3_4b_megatron_perf_test_async_40g.sh
      read:
        sha256: b37c673d59938f69c49130abad2e7b3986504d8827bfe323c366ce4e1c3e2387
        program: verl.experimental.fully_async_policy.fully_async_main
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.context_parallel_size=1 M.expert_model_parallel_size=1
          M.optimizer_offload=False M.override_transformer_config.recompute_granularity=full M.override_transformer_config.recompute_method=uniform
          M.override_transformer_config.recompute_num_layers=1 M.param_offload=False M.pipeline_model_parallel_size=1 M.sequence_parallel=True
          M.tensor_model_parallel_size=2 M.use_remove_padding=True A.actor.policy_loss.loss_mode=vanilla A.actor.ppo_epochs=1
          A.actor.ppo_max_token_len_per_gpu=6144 A.actor.ppo_mini_batch_size=8 A.actor.strategy=megatron A.actor.use_dynamic_bsz=True
          A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True A.model.lora.rank=0 'A.model.lora.target_modules=['"'"'linear_qkv'"'"',
          '"'"'linear_proj'"'"', '"'"'linear_fc1'"'"', '"'"'linear_fc2'"'"']' A.model.lora_rank=0 A.model.path=Qwen3-4B A.model.target_modules=all-linear
          A.model.use_remove_padding=True R.agent.default_agent_loop=single_turn_agent R.calculate_log_probs=True R.data_parallel_size=1
          R.enable_chunked_prefill=True R.enable_prefix_caching=True R.enforce_eager=True R.expert_parallel_size=1 R.free_cache_engine=True
          R.gpu_memory_utilization=0.5 R.log_prob_max_token_len_per_gpu=6144 R.max_num_batched_tokens=8192 R.max_num_seqs=32
          R.mode=async R.multi_turn.enable=False R.n=16 R.name=vllm R.pipeline_model_parallel_size=1 R.tensor_model_parallel_size=2
          algorithm.adv_estimator=grpo algorithm.norm_adv_by_std_in_grpo=True algorithm.rollout_correction.bypass_mode=True
          algorithm.use_kl_in_reward=False async_training.partial_rollout=True async_training.require_batches=1 async_training.staleness_threshold=0.5
          async_training.trigger_parameter_sync_step=1 data.gen_batch_size=1 data.max_prompt_length=1024 data.max_response_length=4096
          data.train_batch_size=0 rollout.n_gpus_per_node=4 rollout.nnodes=1 rollout.total_rollout_steps=256 trainer.n_gpus_per_node=4
          trainer.nnodes=1 trainer.test_freq=9999 trainer.val_only=False
        version: '0.8'
    sl-sync:
      repository: THisisPX/slime
      commit: b4dd96b
      path: scripts/run-qwen3-4B-sync-8gpu.sh
      read:
        sha256: 705c2dd3caca84625cf36c97cca6e177067a6041cad185b9257dcf6b78f278b1
        program: train.py
        settings: >-
          --actor-num-gpus-per-node=4 --actor-num-nodes=1 --advantage-estimator=grpo --attention-backend=flash --context-parallel-size=1
          --entropy-coef=0.00 --eval-interval=100 --expert-model-parallel-size=1 --expert-tensor-parallel-size=1 --ffn-hidden-size=9728
          --global-batch-size=32 --hf-checkpoint=Qwen3-4B --hidden-size=2560 --kv-channels=128 --max-tokens-per-gpu=4096 --n-samples-per-prompt=16
          --num-attention-heads=32 --num-layers=36 --num-query-groups=8 --num-rollout=8 --pipeline-model-parallel-size=1 --recompute-granularity=full
          --rollout-batch-size=8 --rollout-max-response-len=8192 --rollout-num-gpus=4 --rollout-num-gpus-per-engine=2 --save-interval=100
          --sglang-cuda-graph-max-bs=16 --sglang-mem-fraction-static=0.7 --tensor-model-parallel-size=2 --use-dynamic-batch-size=
          --vocab-size=151936
    sl-async:
      repository: THisisPX/slime
      commit: b4dd96b
      path: scripts/run-qwen3-4B-async-8gpu.sh
      read:
        sha256: 40425528b6faf2e24dac456ce92b7131329254f95b6077a67eb0eeaa53505a09
        program: train_async.py
        settings: >-
          --actor-num-gpus-per-node=4 --actor-num-nodes=1 --advantage-estimator=grpo --attention-backend=flash --context-parallel-size=1
          --entropy-coef=0.00 --eval-interval=100 --expert-model-parallel-size=1 --expert-tensor-parallel-size=1 --ffn-hidden-size=9728
          --global-batch-size=32 --hf-checkpoint=Qwen3-4B --hidden-size=2560 --kv-channels=128 --max-tokens-per-gpu=4096 --n-samples-per-prompt=16
          --num-attention-heads=32 --num-layers=36 --num-query-groups=8 --num-rollout=8 --pipeline-model-parallel-size=1 --recompute-granularity=full
          --rollout-batch-size=8 --rollout-max-response-len=8192 --rollout-num-gpus=4 --rollout-num-gpus-per-engine=2 --save-interval=100
          --sglang-cuda-graph-max-bs=16 --sglang-mem-fraction-static=0.7 --tensor-model-parallel-size=2 --update-weights-interval=1
          --use-dynamic-batch-size= --vocab-size=151936
    sl-async-n4:
      repository: THisisPX/slime
      commit: 58df5b7
      path: scripts/run-qwen3-4B-async-8gpu.sh
      read:
        sha256: f1db93f7ae4f0c23089a66ba3c72a2d5ce666e0f1f99b25b9e61dbb134a195ec
        program: train_async.py
        settings: >-
          --actor-num-gpus-per-node=4 --actor-num-nodes=1 --advantage-estimator=grpo --attention-backend=flash --context-parallel-size=1
          --entropy-coef=0.00 --eval-interval=100 --expert-model-parallel-size=1 --expert-tensor-parallel-size=1 --ffn-hidden-size=9728
          --global-batch-size=32 --hf-checkpoint=Qwen3-4B --hidden-size=2560 --kv-channels=128 --max-tokens-per-gpu=4096 --n-samples-per-prompt=4
          --num-attention-heads=32 --num-layers=36 --num-query-groups=8 --num-rollout=8 --pipeline-model-parallel-size=1 --recompute-granularity=full
          --rollout-batch-size=8 --rollout-max-response-len=8192 --rollout-num-gpus=4 --rollout-num-gpus-per-engine=2 --save-interval=100
          --sglang-cuda-graph-max-bs=16 --sglang-mem-fraction-static=0.7 --tensor-model-parallel-size=2 --update-weights-interval=1
          --use-dynamic-batch-size= --vocab-size=151936
    sl-colo:
      repository: THisisPX/slime
      commit: 1baa066
      path: scripts/run-qwen3-4B-sync-colocate-8gpu.sh
      read:
        sha256: 9e938d8ad06c1c60ebe42e7e7a9adef0044aa3394ce6edb1c57bf9b54b87f90c
        program: train.py
        settings: >-
          --actor-num-gpus-per-node=8 --actor-num-nodes=1 --advantage-estimator=grpo --attention-backend=flash --colocate=
          --context-parallel-size=1 --entropy-coef=0.00 --eval-interval=9999 --expert-model-parallel-size=1 --expert-tensor-parallel-size=1
          --ffn-hidden-size=9728 --global-batch-size=32 --hf-checkpoint=Qwen3-4B --hidden-size=2560 --kv-channels=128 --max-tokens-per-gpu=2048
          --n-samples-per-prompt=16 --num-attention-heads=32 --num-layers=36 --num-query-groups=8 --num-rollout=8 --pipeline-model-parallel-size=1
          --recompute-granularity=full --rollout-batch-size=8 --rollout-max-response-len=8192 --rollout-num-gpus-per-engine=2
          --save-interval=9999 --sglang-cuda-graph-max-bs=8 --sglang-max-running-requests=32 --sglang-mem-fraction-static=0.35
          --tensor-model-parallel-size=4 --use-dynamic-batch-size= --vocab-size=151936
    sl-run32:
      repository: THisisPX/slime
      commit: 0f0144d
      path: scripts/run-qwen3-4B-fully-async-4gpu-80g.sh
      read:
        sha256: 7615512e06ae628fa7e604d942cf4ebfbe5098d64dc5013fe6aca9c6d7807673
        program: train_async.py
        settings: >-
          --actor-num-gpus-per-node=2 --actor-num-nodes=1 --advantage-estimator=grpo --attention-backend=flash --context-parallel-size=1
          --entropy-coef=0.00 --expert-model-parallel-size=1 --expert-tensor-parallel-size=1 --ffn-hidden-size=9728 --global-batch-size=32
          --hf-checkpoint=Qwen3-4B --hidden-size=2560 --kv-channels=128 --max-tokens-per-gpu=16384 --n-samples-per-prompt=16
          --num-attention-heads=32 --num-layers=36 --num-query-groups=8 --num-rollout=16 --pipeline-model-parallel-size=1
          --recompute-granularity=full --rollout-batch-size=8 --rollout-function-path=fully_async_rollout.generate_rollout_fully_async
          --rollout-max-response-len=8192 --rollout-num-gpus=2 --rollout-num-gpus-per-engine=2 --save-interval=9999 --sglang-cuda-graph-max-bs=16
          --sglang-max-running-requests=32 --sglang-mem-fraction-static=0.7 --tensor-model-parallel-size=2 --update-weights-interval=1
          --use-dynamic-batch-size= --vocab-size=151936
    sl-run16:
      repository: THisisPX/slime
      commit: 1e57bba
      path: scripts/run-qwen3-4B-fully-async-4gpu-80g.sh
      read:
        sha256: 59d071ad3779f63785b313dcbdc42f08ef68f83e81f1757393ec375ebce22873
        program: train_async.py
        settings: >-
          --actor-num-gpus-per-node=2 --actor-num-nodes=1 --advantage-estimator=grpo --attention-backend=flash --context-parallel-size=1
          --entropy-coef=0.00 --expert-model-parallel-size=1 --expert-tensor-parallel-size=1 --ffn-hidden-size=9728 --global-batch-size=32
          --hf-checkpoint=Qwen3-4B --hidden-size=2560 --kv-channels=128 --max-tokens-per-gpu=16384 --n-samples-per-prompt=16
          --num-attention-heads=32 --num-layers=36 --num-query-groups=8 --num-rollout=16 --pipeline-model-parallel-size=1
          --recompute-granularity=full --rollout-batch-size=8 --rollout-function-path=fully_async_rollout.generate_rollout_fully_async
          --rollout-max-response-len=8192 --rollout-num-gpus=2 --rollout-num-gpus-per-engine=2 --sglang-cuda-graph-max-bs=8
          --sglang-max-running-requests=16 --sglang-mem-fraction-static=0.7 --tensor-model-parallel-size=2 --update-weights-interval=1
          --use-dynamic-batch-size= --vocab-size=151936
  runs:
    px-mem50:
      file: mem50
      tokens: [160, 6264]
      s: [252.7, 202.9, 12.1, null, 36.9]
    px-tp2:
      file: tp2
      tokens: [165, 6876]
      s: [351.6, 296.1, 13.0, null, 39.7]
    px-tp4:
      file: tp4
      tokens: [165, 6833]
      s: [370.5, 289.1, 18.3, null, 56.4]
    px-sglang:
      file: sglang
      tokens: [165, 6758]
      s: [474.5, 389.5, 18.5, null, 56.2]
    px-async:
      file: async
      tokens: [173, 3865]
      s: [240.1, null, null, null, 40.4]
    sl-sync:
      file: sl-sync
      tokens: [143, 6230]
      s: [346.0, 214.8, 16.3, null, 113.4]
    sl-async:
      file: sl-async
      tokens: [149, 6412]
      s: [224.6, null, 16.5, null, 114.8]
    sl-async-n4:
      file: sl-async-n4
      tokens: [170, 6304]
      s: [84.6, null, null, null, 28.1]
    sl-colo:
      file: sl-colo
      tokens: [143, 6448]
      s: [358.7, 277.4, 14.8, null, 56.0]
    sl-run32:
      file: sl-run32
      gpu: A100
      tokens: [139, 6722]
      s: [604.8, null, 26.9, null, 105.9]
    sl-run16:
      file: sl-run16
      gpu: A100
      tokens: [142, 6349]
      s: [1157.4, null, 24.2, null, 98.3]
  pairs:
  - [engine memory, px-tp2, px-mem50]
  - [trainer layout, px-tp4, px-tp2]
  - [engine, px-sglang, px-tp4]
  - [placement, sl-sync, sl-async]
  - [placement, sl-sync, sl-colo]
  - [samples, sl-async, sl-async-n4]
  - [sequence limit, sl-run16, sl-run32]
- name: play-verl
  address: https://github.com/dingxianzhong/play-verl/tree/7716a61/logs
  gpu: H100
  repository: dingxianzhong/play-verl
  commit: 7716a61
  files:
    grpo:
      path: logs/verl_grpo_qwen2.5b_8gpu.log
      read:
        sha256: 12e5857ac4f62aefafc6ea4d5cf7fb9135b5328650c1de3990cc9068280d7ad1
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.fsdp_config.fsdp_size=-1 A.actor.fsdp_config.optimizer_offload=False A.actor.fsdp_config.param_offload=False
          A.actor.kl_loss_coef=0.001 A.actor.loss_agg_mode=token-mean A.actor.ppo_epochs=1 A.actor.ppo_max_token_len_per_gpu=8000
          A.actor.ppo_mini_batch_size=64 A.actor.strategy=fsdp A.actor.ulysses_sequence_parallel_size=1 A.actor.use_dynamic_bsz=True
          A.actor.use_kl_loss=True A.actor.use_torch_compile=True A.model.enable_gradient_checkpointing=True A.model.path=Qwen/Qwen2.5-0.5B-Instruct
          A.model.use_remove_padding=True A.ref.log_prob_max_token_len_per_gpu=8000 A.ref.log_prob_use_dynamic_bsz=True A.ref.use_torch_compile=True
          R.enable_chunked_prefill=True R.enforce_eager=True R.free_cache_engine=True R.gpu_memory_utilization=0.6 R.load_format=dummy_dtensor
          R.log_prob_max_token_len_per_gpu=8000 R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=8192 R.max_num_seqs=1024
          R.mode=sync R.multi_turn.enable=False R.n=2 R.name=vllm R.tensor_model_parallel_size=1 algorithm.adv_estimator=grpo
          algorithm.norm_adv_by_std_in_grpo=True algorithm.use_kl_in_reward=False critic.model.fsdp_config.fsdp_size=-1 data.max_prompt_length=512
          data.max_response_length=192 data.train_batch_size=256 reward_model.model.fsdp_config.fsdp_size=-1 trainer.balance_batch=True
          trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.test_freq=15
        version: '0.4'
    ppo:
      path: logs/verl_ppo_qwen2.5b_8gpu.log
      read:
        sha256: 726589fa3cce4612cb9cdc73a10594c896f828c5755f449130ea26f82fe99b96
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.fsdp_config.fsdp_size=-1 A.actor.fsdp_config.optimizer_offload=False A.actor.fsdp_config.param_offload=False
          A.actor.loss_agg_mode=token-mean A.actor.ppo_epochs=1 A.actor.ppo_max_token_len_per_gpu=16384 A.actor.ppo_micro_batch_size_per_gpu=4
          A.actor.ppo_mini_batch_size=512 A.actor.strategy=fsdp A.actor.ulysses_sequence_parallel_size=1 A.actor.use_dynamic_bsz=False
          A.actor.use_kl_loss=False A.actor.use_torch_compile=True A.model.enable_gradient_checkpointing=True A.model.path=Qwen/Qwen2.5-0.5B-Instruct
          A.model.use_remove_padding=False A.ref.log_prob_micro_batch_size_per_gpu=4 A.ref.log_prob_use_dynamic_bsz=False
          A.ref.use_torch_compile=True R.enable_chunked_prefill=True R.enforce_eager=True R.free_cache_engine=True R.gpu_memory_utilization=0.6
          R.load_format=dummy_dtensor R.log_prob_micro_batch_size_per_gpu=8 R.log_prob_use_dynamic_bsz=False R.max_num_batched_tokens=8192
          R.max_num_seqs=1024 R.mode=sync R.multi_turn.enable=False R.n=1 R.name=vllm R.tensor_model_parallel_size=1 algorithm.adv_estimator=gae
          algorithm.norm_adv_by_std_in_grpo=True algorithm.use_kl_in_reward=False critic.forward_micro_batch_size_per_gpu=4
          critic.model.enable_gradient_checkpointing=True critic.model.fsdp_config.fsdp_size=-1 critic.model.fsdp_config.optimizer_offload=False
          critic.model.fsdp_config.param_offload=False critic.model.path=Qwen/Qwen2.5-0.5B-Instruct critic.model.use_remove_padding=False
          critic.ppo_micro_batch_size_per_gpu=4 critic.ulysses_sequence_parallel_size=1 critic.use_dynamic_bsz=False data.max_prompt_length=512
          data.max_response_length=256 data.train_batch_size=2048 reward_model.model.fsdp_config.fsdp_size=-1 trainer.balance_batch=True
          trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.save_freq=10 trainer.test_freq=10
        version: '0.4'
    min:
      path: logs/verl_qwen2_7b_min.log
      read:
        sha256: cefb6e4b97401f0a4a5b8e1f227d3fd269c18618e727a6b9c7632aa57cd7ae39
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.fsdp_config.fsdp_size=-1 A.actor.fsdp_config.optimizer_offload=True A.actor.fsdp_config.param_offload=True
          A.actor.kl_loss_coef=0.001 A.actor.loss_agg_mode=token-mean A.actor.ppo_epochs=1 A.actor.ppo_max_token_len_per_gpu=8192
          A.actor.ppo_mini_batch_size=32 A.actor.strategy=fsdp A.actor.ulysses_sequence_parallel_size=1 A.actor.use_dynamic_bsz=True
          A.actor.use_kl_loss=True A.actor.use_torch_compile=True A.model.enable_gradient_checkpointing=True A.model.path=Qwen/Qwen2-7B-Instruct
          A.model.use_remove_padding=True A.ref.log_prob_max_token_len_per_gpu=8192 A.ref.log_prob_use_dynamic_bsz=True A.ref.use_torch_compile=True
          R.enable_chunked_prefill=True R.enforce_eager=True R.free_cache_engine=True R.gpu_memory_utilization=0.5 R.load_format=dummy_dtensor
          R.log_prob_max_token_len_per_gpu=8192 R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=8192 R.max_num_seqs=1024
          R.mode=sync R.multi_turn.enable=False R.n=1 R.name=vllm R.tensor_model_parallel_size=1 algorithm.adv_estimator=gae
          algorithm.norm_adv_by_std_in_grpo=True algorithm.use_kl_in_reward=False critic.forward_max_token_len_per_gpu=32768
          critic.model.enable_gradient_checkpointing=True critic.model.fsdp_config.fsdp_size=-1 critic.model.fsdp_config.optimizer_offload=True
          critic.model.fsdp_config.param_offload=True critic.model.path=Qwen/Qwen2-7B-Instruct critic.model.use_remove_padding=False
          critic.ppo_max_token_len_per_gpu=32768 critic.ulysses_sequence_parallel_size=1 critic.use_dynamic_bsz=True data.max_prompt_length=512
          data.max_response_length=1024 data.train_batch_size=512 reward_model.model.fsdp_config.fsdp_size=-1 trainer.balance_batch=True
          trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.test_freq=5
        version: '0.4'
    recommended:
      path: logs/verl_qwen2_7b_recommended.log
      read:
        sha256: 8e14b2c5f4a8e7cb2790fa44d386c2fcfb864b0a1ccc4b0a6de4782e917e1fa6
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.fsdp_config.fsdp_size=-1 A.actor.fsdp_config.optimizer_offload=False A.actor.fsdp_config.param_offload=False
          A.actor.kl_loss_coef=0.001 A.actor.loss_agg_mode=token-mean A.actor.ppo_epochs=1 A.actor.ppo_max_token_len_per_gpu=12000
          A.actor.ppo_mini_batch_size=64 A.actor.strategy=fsdp A.actor.ulysses_sequence_parallel_size=1 A.actor.use_dynamic_bsz=True
          A.actor.use_kl_loss=True A.actor.use_torch_compile=True A.model.enable_gradient_checkpointing=True A.model.path=Qwen/Qwen2-7B-Instruct
          A.model.use_remove_padding=True A.ref.log_prob_max_token_len_per_gpu=12000 A.ref.log_prob_use_dynamic_bsz=True A.ref.use_torch_compile=True
          R.enable_chunked_prefill=True R.enforce_eager=True R.free_cache_engine=True R.gpu_memory_utilization=0.6 R.load_format=dummy_dtensor
          R.log_prob_max_token_len_per_gpu=12000 R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=8192 R.max_num_seqs=1024
          R.mode=sync R.multi_turn.enable=False R.n=5 R.name=vllm R.tensor_model_parallel_size=2 algorithm.adv_estimator=gae
          algorithm.norm_adv_by_std_in_grpo=True algorithm.use_kl_in_reward=False critic.forward_max_token_len_per_gpu=32768
          critic.model.enable_gradient_checkpointing=True critic.model.fsdp_config.fsdp_size=-1 critic.model.fsdp_config.optimizer_offload=False
          critic.model.fsdp_config.param_offload=False critic.model.path=Qwen/Qwen2-7B-Instruct critic.model.use_remove_padding=False
          critic.ppo_max_token_len_per_gpu=32768 critic.ulysses_sequence_parallel_size=1 critic.use_dynamic_bsz=True data.max_prompt_length=512
          data.max_response_length=1024 data.train_batch_size=1024 reward_model.model.fsdp_config.fsdp_size=-1 trainer.balance_batch=True
          trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.test_freq=5
        version: '0.4'
  runs:
    play-grpo:
      file: grpo
      tokens: [104, 140]
      s: [6.52, 4.99, 0.23, 0.2, 1.0]
    play-ppo:
      file: ppo
      tokens: [104, 190]
      s: [40.3, 8.44, 2.23, null, 13.03, 16.24]
    play-min:
      file: min
      tokens: [94, 164]
      s: [45.4, 11.98, 1.34, 0.75, 11.13, 19.5]
    play-recommended:
      file: recommended
      tokens: [94, 183]
      s: [200.8, 26.08, 6.5, 6.24, 33.6, 126.3]
- name: verldata
  address: https://github.com/diqiuzhuanzhuan/verldata/tree/42e31cd/run_logs
  note: The GPU follows from the MFU.
  gpu: A100
  repository: diqiuzhuanzhuan/verldata
  commit: 42e31cd
  files:
    fsdp:
      path: run_logs/qwen2-7b_math.log
      read:
        sha256: f0a5b434ae35de7d720080d8b513b558466e90302c296d00f18ab548f328961f
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.fsdp_config.fsdp_size=-1 A.actor.fsdp_config.optimizer_offload=False A.actor.fsdp_config.param_offload=False
          A.actor.fsdp_config.reshard_after_forward=True A.actor.loss_agg_mode=token-mean A.actor.ppo_epochs=1 A.actor.ppo_max_token_len_per_gpu=16384
          A.actor.ppo_micro_batch_size_per_gpu=16 A.actor.ppo_mini_batch_size=256 A.actor.strategy=fsdp A.actor.ulysses_sequence_parallel_size=1
          A.actor.use_dynamic_bsz=False A.actor.use_kl_loss=False A.actor.use_torch_compile=True A.model.enable_gradient_checkpointing=True
          A.model.fused_kernel_options.impl_backend=torch A.model.lora_rank=0 A.model.path=models--Qwen--Qwen2-7B-Instruct
          A.model.target_modules=all-linear A.model.use_remove_padding=True A.ref.fsdp_config.reshard_after_forward=True A.ref.log_prob_micro_batch_size_per_gpu=16
          A.ref.log_prob_use_dynamic_bsz=False A.ref.use_torch_compile=True R.enable_chunked_prefill=True R.enforce_eager=True
          R.free_cache_engine=True R.gpu_memory_utilization=0.6 R.load_format=dummy_dtensor R.log_prob_micro_batch_size_per_gpu=16
          R.log_prob_use_dynamic_bsz=False R.max_num_batched_tokens=8192 R.max_num_seqs=1024 R.mode=sync R.multi_turn.enable=False
          R.n=5 R.name=vllm R.tensor_model_parallel_size=2 algorithm.adv_estimator=gpg algorithm.norm_adv_by_std_in_grpo=True
          algorithm.use_kl_in_reward=False critic.model.fsdp_config.fsdp_size=-1 critic.model.fsdp_config.reshard_after_forward=True
          data.max_prompt_length=1024 data.max_response_length=1024 data.train_batch_size=1024 reward_model.model.fsdp_config.fsdp_size=-1
          reward_model.model.fsdp_config.reshard_after_forward=True trainer.balance_batch=True trainer.n_gpus_per_node=8 trainer.nnodes=1
          trainer.save_freq=20 trainer.test_freq=5
        version: '0.4'
    megatron:
      path: run_logs/qwen2-7b_math_megatron.log
      read:
        sha256: b1afd77cdb158420dac0007da34e613fffbc5a60747c9a6c577d0df81d42bc75
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.loss_agg_mode=token-mean M.context_parallel_size=1 M.expert_model_parallel_size=1
          M.optimizer_offload=False M.param_offload=False M.pipeline_model_parallel_size=2 M.sequence_parallel=True M.tensor_model_parallel_size=2
          M.use_distributed_optimizer=True A.actor.ppo_epochs=1 A.actor.ppo_micro_batch_size_per_gpu=4 A.actor.ppo_mini_batch_size=256
          A.actor.strategy=megatron A.actor.use_dynamic_bsz=False A.actor.use_kl_loss=False A.actor.use_torch_compile=True
          A.model.enable_gradient_checkpointing=True A.model.path=Qwen2-7B-Instruct A.ref.log_prob_micro_batch_size_per_gpu=4
          A.ref.log_prob_use_dynamic_bsz=False A.ref.megatron.param_offload=False A.ref.use_torch_compile=True R.enforce_eager=True
          R.free_cache_engine=True R.gpu_memory_utilization=0.6 R.load_format=dummy_megatron R.log_prob_micro_batch_size_per_gpu=4
          R.log_prob_use_dynamic_bsz=False R.max_num_batched_tokens=8192 R.max_num_seqs=1024 R.mode=sync R.multi_turn.enable=False
          R.n=5 R.name=vllm R.tensor_model_parallel_size=2 algorithm.adv_estimator=gpg algorithm.norm_adv_by_std_in_grpo=True
          algorithm.use_kl_in_reward=False critic.megatron.use_distributed_optimizer=True data.max_prompt_length=1024 data.max_response_length=1024
          data.train_batch_size=1024 trainer.balance_batch=True trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.save_freq=20
          trainer.test_freq=5
        version: '0.4'
  runs:
    gpg-fsdp:
      file: fsdp
      tokens: [101, 221]
      s: [243.9, 85.6, 31.0, null, 125.4]
    gpg-megatron:
      file: megatron
      tokens: [94, 157]
      s: [209.4, 45.9, 52.4, null, 109.1]
- name: perpetual-learning
  address: https://github.com/Jackie2049/perpetual-learning/tree/1f2ff05/experiments
  note: >-
    rollout-g8-candidate-g and -e. Its run-candidate-g.sh calls verl's example with these values. The length is the throughput
    times the step.
  gpu: RTX4090
  tokens: [104, 222]
  files:
    example:
      repository: verl-project/verl
      commit: 1dda039
      path: examples/grpo_trainer/run_qwen3_4b_fsdp.sh
      variables: {DEVICE: gpu}
      read:
        sha256: 42a4a8af06ca1f82aaf0cb366791e5f8ad3d2f8d929e9ca21c842aac10c2b01e
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0 A.actor.fsdp_config.model_dtype=fp32 A.actor.fsdp_config.optimizer_offload=False A.actor.fsdp_config.param_offload=False
          A.actor.fsdp_config.ulysses_sequence_parallel_size=1 A.actor.kl_loss_coef=0.001 A.actor.loss_agg_mode=token-mean
          A.actor.policy_loss.loss_mode=vanilla A.actor.ppo_epochs=1 A.actor.ppo_max_token_len_per_gpu=3000 A.actor.ppo_mini_batch_size=256
          A.actor.strategy=fsdp A.actor.ulysses_sequence_parallel_size=1 A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=True
          A.model.enable_gradient_checkpointing=True A.model.lora.rank=0 'A.model.lora.target_modules=['"'"'linear_qkv'"'"',
          '"'"'linear_proj'"'"', '"'"'linear_fc1'"'"', '"'"'linear_fc2'"'"']' A.model.lora_rank=0 A.model.path=Qwen/Qwen3-4B
          A.model.target_modules=all-linear A.model.use_remove_padding=True A.ref.log_prob_max_token_len_per_gpu=8192 A.ref.log_prob_use_dynamic_bsz=True
          R.agent.default_agent_loop=single_turn_agent R.checkpoint_engine.update_weights_bucket_megabytes=4096 R.data_parallel_size=1
          R.enable_prefix_caching=True R.enforce_eager=False R.expert_parallel_size=1 R.free_cache_engine=True R.gpu_memory_utilization=0.6
          R.log_prob_max_token_len_per_gpu=4096 R.log_prob_use_dynamic_bsz=True R.max_num_batched_tokens=8192 R.max_num_seqs=256
          R.mode=async R.multi_turn.enable=False R.n=5 R.name=vllm R.pipeline_model_parallel_size=1 R.tensor_model_parallel_size=2
          algorithm.adv_estimator=grpo algorithm.filter_groups.enable=False algorithm.norm_adv_by_std_in_grpo=True algorithm.rollout_correction.bypass_mode=False
          algorithm.use_kl_in_reward=False data.max_prompt_length=1024 data.max_response_length=1024 data.train_batch_size=512
          trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.save_freq=20 trainer.test_freq=5 trainer.use_v1=True trainer.v1.trainer_mode=sync
          trainer.val_only=False
        version: '0.9'
  runs:
    g1p:
      file: example
      set: >-
        model=Qwen/Qwen2.5-1.5B-Instruct gpus=1 prompts=32 R.n=4 mini=16 limits=512,256 engines=1,0.2 fsdp_offload=False,True
        A.actor.fsdp_config.model_dtype=bf16 A.model.override_config.attn_implementation=sdpa
      s: [27.52, 5.99, 3.79, 4.28, 13.27]
    g2p:
      like: g1p
      set: gpus=2
      s: [18.03, 5.21, 2.36, 2.12, 8.16]
    g4p:
      like: g1p
      set: gpus=4
      s: [14.17, 4.51, 1.79, 1.36, 6.36]
    e1:
      like: g1p
      set: budgets=8192
      s: [32.36, null, null, null, 18.2]
    e2:
      like: g1p
      set: budgets=3000,16384
      s: [28.67, null, 4.78]
  pairs:
  - [GPUs, g1p, g2p]
  - [GPUs, g2p, g4p]
  - [token budget, g1p, e1]
  - [token budget, g1p, e2]
- name: rl-lab
  address: https://github.com/jessicaochen/rl-lab/blob/82168e7/benchmark/setups/verl-qwen-30b-swe/docs/scaling-ladder.md
  note: >-
    Typed from config/common.sh and each variant's run.sh, since no checkout was at hand. An agent whose tools' time is not
    published.
  version: '0.9'
  gpu: H200
  tokens: [1405, 12422]
  turns: 10
  runs:
    swe-s8:
      program: verl.trainer.main_ppo
      set: >-
        model=Qwen/Qwen3-30B-A3B estimator=grpo strategy=megatron trainer.v1.trainer_mode=separate_async nodes=2 prompts=64
        R.n=8 mini=16 limits=8192,32768 layout=2,1,1,4 recompute=full micro=1,1,1 offload=True,True R.n_gpus_per_node=8 R.multi_turn.enable=True
        R.multi_turn.max_assistant_turns=100 R.max_num_batched_tokens=40960 unpad=False M.use_remove_padding=False A.actor.optim.override_optimizer_config.optimizer_cpu_offload=True
        engines=8,0.8
      s: [776, null, 133, null, 322]
    swe-s4x2:
      like: swe-s8
      set: engines=2
      s: [581, null, 137, null, 337]
  pairs:
  - [rollout TP, swe-s8, swe-s4x2]
- name: verl's documentation
  address: https://github.com/verl-project/verl/blob/1dda039/docs/advance/v1_async_trainer.md
  note: >-
    That page has no script, and its GPU, memory share and token budget are assumed. docs/README_vllm0.7.md of v0.3.0.post1
    times only generation, and its GPU and lengths are assumed.
  gpu: H100
  files:
    balance:
      repository: verl-project/verl
      commit: v0.3.0.post1
      path: examples/ppo_trainer/run_qwen2-7b_seq_balance.sh
      read:
        sha256: a7b3564c4ec148681efd00bcc856491abdd12c6f97a5578983d87a9134ef4b04
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0.001 A.actor.fsdp_config.optimizer_offload=False A.actor.fsdp_config.param_offload=False
          A.actor.ppo_epochs=1 A.actor.ppo_max_token_len_per_gpu=24000 A.actor.ppo_mini_batch_size=512 A.actor.strategy=fsdp
          A.actor.ulysses_sequence_parallel_size=1 A.actor.use_dynamic_bsz=True A.actor.use_kl_loss=False A.model.enable_gradient_checkpointing=True
          A.model.path=Qwen/Qwen2-7B-Instruct A.model.use_remove_padding=True A.ref.log_prob_max_token_len_per_gpu=24000 R.enforce_eager=True
          R.free_cache_engine=True R.gpu_memory_utilization=0.5 R.log_prob_max_token_len_per_gpu=24000 R.max_num_batched_tokens=8192
          R.max_num_seqs=1024 R.n=1 R.name=vllm R.tensor_model_parallel_size=2 algorithm.adv_estimator=gae algorithm.kl_ctrl.kl_coef=0.001
          critic.model.enable_gradient_checkpointing=True critic.model.fsdp_config.optimizer_offload=False critic.model.fsdp_config.param_offload=False
          critic.model.path=Qwen/Qwen2-7B-Instruct critic.model.use_remove_padding=True critic.ppo_max_token_len_per_gpu=98304
          critic.ulysses_sequence_parallel_size=1 data.max_prompt_length=4096 data.max_response_length=4096 data.train_batch_size=4096
          trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.test_freq=5
        version: '0.3'
  runs:
    v1-sync:
      program: verl.trainer.main_ppo
      version: '0.9'
      set: >-
        model=Qwen/Qwen3.5-35B-A3B estimator=grpo strategy=megatron nodes=4 prompts=64 R.n=8 mini=16 limits=2048,32768 layout=2,2,2,4
        recompute=full dynamic=True budgets=17408 offload=True,True engines=4,0.7
      tokens: [160, 12720]
      s: [547]
    v1-colocated:
      like: v1-sync
      tokens: [160, 12854]
      set: trainer.v1.trainer_mode=colocate_async
      s: [353]
    v1-split:
      like: v1-sync
      tokens: [160, 12288]
      set: trainer.v1.trainer_mode=separate_async nodes=2 R.nnodes=2
      s: [338]
    eager:
      file: balance
      gpu: H800
      tokens: [110, 400]
      s: [null, 85]
    graphs:
      like: eager
      set: R.enforce_eager=False R.free_cache_engine=False
      s: [null, 62]
  pairs:
  - [placement, v1-sync, v1-colocated]
  - [placement, v1-sync, v1-split]
  - [CUDA graphs, eager, graphs]
- name: meta-reasoning
  address: https://github.com/meta-reasoning-zhiyuan/experiments/tree/80fdbb9
  gpu: H100
  files:
    log:
      repository: meta-reasoning-zhiyuan/experiments
      commit: 80fdbb9
      path: logic_train_output_252_3_8192.log
      read:
        sha256: 750ccd8f93713ddb2c3d110c1d2d0b05bdc6147f7ca217b9d2dc401c8c3234fe
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.entropy_coeff=0.001 A.actor.fsdp_config.fsdp_size=-1 A.actor.fsdp_config.optimizer_offload=False A.actor.fsdp_config.param_offload=False
          A.actor.ppo_epochs=1 A.actor.ppo_max_token_len_per_gpu=16384 A.actor.ppo_micro_batch_size=32 A.actor.ppo_mini_batch_size=256
          A.actor.strategy=fsdp A.actor.ulysses_sequence_parallel_size=1 A.actor.use_dynamic_bsz=False A.actor.use_kl_loss=False
          A.model.enable_gradient_checkpointing=True A.model.path=Qwen/Qwen2.5-7B-Instruct A.model.use_remove_padding=True
          A.ref.fsdp_config.fsdp_size=-1 A.ref.log_prob_micro_batch_size=160 A.ref.log_prob_use_dynamic_bsz=False R.enforce_eager=True
          R.free_cache_engine=True R.gpu_memory_utilization=0.6 R.load_format=dummy_dtensor R.log_prob_micro_batch_size=160
          R.log_prob_use_dynamic_bsz=False R.max_num_batched_tokens=8192 R.max_num_seqs=1024 R.n=4 R.name=vllm R.tensor_model_parallel_size=2
          algorithm.adv_estimator=gae algorithm.kl_ctrl.kl_coef=0.001 critic.forward_micro_batch_size=8 critic.model.enable_gradient_checkpointing=False
          critic.model.fsdp_config.fsdp_size=-1 critic.model.fsdp_config.optimizer_offload=False critic.model.fsdp_config.param_offload=False
          critic.model.path=Qwen/Qwen2.5-7B-Instruct critic.model.use_remove_padding=True critic.ppo_micro_batch_size=8 critic.ulysses_sequence_parallel_size=1
          critic.use_dynamic_bsz=False data.max_prompt_length=512 data.max_response_length=4096 data.train_batch_size=8 trainer.n_gpus_per_node=8
          trainer.nnodes=1 trainer.save_freq=60 trainer.test_freq=10
        version: '0.2'
  runs:
    logic:
      file: log
      tokens: [200, 301]
      s: [23.0, 17.85, null, 1.38, 0.81, 2.43]
- name: verl-data
  address: https://github.com/eric-haibin-lin/verl-data/tree/experiments
  note: >-
    Typed from the commands atop math/Qwen2.5-7B-bsz64_8-prompt1024-resp512-score0.6513.log, its sibling for 32B and gsm8k/qwen2-7b-fsdp2.log,
    since the checkout at hand predates them. Each is a last step less validation and saving. The GPUs follow from the MFU.
  version: '0.4'
  gpu: H100
  runs:
    lora7b:
      program: verl.trainer.main_ppo
      set: >-
        model=Qwen/Qwen2.5-7B-Instruct estimator=grpo prompts=64 mini=64 R.n=5 limits=1024,512 A.model.lora_rank=32 A.model.target_modules=all-linear
        unpad=True A.actor.ppo_micro_batch_size=64 R.log_prob_micro_batch_size=64 A.ref.log_prob_micro_batch_size=64 A.actor.use_kl_loss=True
        fsdp_offload=True,True engines=2,0.2 R.max_num_seqs=512 R.max_num_batched_tokens=1536 R.layered_summon=True
      tokens: [118, 314]
      s: [37.8, 26.8, 2.6, 1.11, 7.26]
    lora32b:
      like: lora7b
      set: model=Qwen/Qwen2.5-32B-Instruct engines=8,0.3
      tokens: [118, 253]
      s: [107.8, 81.2, 5.43, 3.94, 17.1]
    fsdp2-h20:
      program: verl.trainer.main_ppo
      gpu: H20
      set: >-
        model=Qwen/Qwen2-7B-Instruct estimator=grpo prompts=1024 mini=256 R.n=5 limits=512,1024 unpad=True micro=40,40,40
        A.actor.use_kl_loss=True strategy=fsdp2 A.model.enable_gradient_checkpointing=False fsdp_offload=True,True engines=2,0.6
      tokens: [93, 153]
      s: [140.5, 32.3, 21.4, 21.2, 64.5]
- name: verl-on-gke
  address: https://github.com/esaaren/verl-on-gke/blob/928b868/results/parsed_metrics.csv
  note: The version is assumed.
  version: '0.7'
  gpu: B200
  files:
    readme:
      repository: esaaren/verl-on-gke
      commit: 928b868
      path: README.md
      lines: [136, 168]
      read:
        sha256: f889387d4dc3eb811c252b8d8aa5c27955b2026d5427003148f8ad8aaefa0dac
        program: verl.trainer.main_ppo
        settings: >-
          A.actor.ppo_micro_batch_size_per_gpu=64 A.actor.ppo_mini_batch_size=256 A.actor.strategy=fsdp2 A.model.path=Qwen/Qwen2.5-32B-Instruct
          A.ref.log_prob_micro_batch_size_per_gpu=4 R.gpu_memory_utilization=0.6 R.log_prob_micro_batch_size_per_gpu=8 R.n=8
          R.name=vllm R.tensor_model_parallel_size=8 algorithm.adv_estimator=grpo data.max_prompt_length=512 data.max_response_length=512
          data.train_batch_size=256 trainer.n_gpus_per_node=8 trainer.nnodes=2 trainer.save_freq=10 trainer.test_freq=10
        version: '0.7'
  runs:
    gke32b:
      file: readme
      tokens: [104, 195]
      s: [44.0, 26.6, 6.49, null, 10.8]
- name: py-rl-scheduler
  address: https://github.com/kfswain/py-rl-scheduler/blob/232bdd2/docs/das_speculative_decoding.md
  note: >-
    Typed from integration/verl/examples/run_das_wandb.sh at df61d5b, since the checkout at hand predates it. Half of the
    GPUs of the 4B runs were H200. Lengths follow from the throughput.
  version: '0.9'
  gpu: H100
  runs:
    das4b:
      program: verl.trainer.main_ppo
      set: >-
        model=Qwen/Qwen3-4B estimator=grpo prompts=64 mini=32 R.n=8 limits=2048,4096 unpad=True micro=2,4,4 engines=1,0.6
        nodes=2
      tokens: [100, 3640]
      s: [229, 46.8]
    das4b-ngram:
      like: das4b
      set: >-
        R.engine_kwargs.vllm.speculative_config.method=ngram R.engine_kwargs.vllm.speculative_config.num_speculative_tokens=4
      s: [null, 41.2]
    das32b:
      like: das4b
      gpu: H200
      set: model=Qwen/Qwen3-32B limits=2048,16384 engines=2 micro=1
      tokens: [100, 6900]
      s: [null, 247.9]
  pairs:
  - [speculation, das4b, das4b-ngram]
- name: Relax
  address: https://github.com/redai-studio/Relax/pull/193
  note: >-
    A fork of slime with a launcher of its own, which is not read. Typed as slime from scripts/training/text/run-qwen3-30B-A3B-8xgpu.sh
    at 67f72b1. Lengths follow from the throughput.
  gpu: H800
  runs:
    relax-base:
      like: relax-opt
      set: --context-parallel-size=2 --rollout-num-gpus-per-engine=8
      tokens: [160, 5025]
      s: [329.2]
    relax-opt:
      program: train.py
      set: >-
        --hf-checkpoint=Qwen/Qwen3-30B-A3B --actor-num-nodes=1 --colocate= --rollout-batch-size=32 --n-samples-per-prompt=8
        --rollout-max-response-len=8192 --global-batch-size=256 --tensor-model-parallel-size=4 --expert-model-parallel-size=8
        --expert-tensor-parallel-size=1 --recompute-granularity=full --use-dynamic-batch-size= --max-tokens-per-gpu=20480
        --use-kl-loss= --optimizer-cpu-offload= --use-precision-aware-optimizer= --use-rollout-routing-replay= --moe-flex-dispatcher-backend=deepep
        --rollout-num-gpus-per-engine=4 --sglang-mem-fraction-static=0.7 --sglang-cuda-graph-bs=256
      tokens: [160, 5448]
      s: [273.1]
  pairs:
  - [rollout TP, relax-base, relax-opt]
- name: gpu-recipes
  address: https://github.com/AI-Hypercomputer/gpu-recipes/blob/2e1fd5e/RL/a4/recipes/qwen2.5-1.5b/nemoRL/README.md
  note: One step. The command runs NeMo RL's default recipe, whose model is given here.
  gpu: B200
  files:
    submit:
      repository: AI-Hypercomputer/gpu-recipes
      commit: 2e1fd5e
      path: RL/a4/recipes/qwen2.5-1.5b/nemoRL/submit_qwen2.5-1.5b.sh
      lines: [44, 48]
      read: {sha256: 63d9c7bc307fabe8f165ade6151161200832af5be9540409365727903df1ac40, program: run_grpo_math.py, settings: cluster.gpus_per_node=8
          cluster.num_nodes=1}
  runs:
    nemo1b:
      file: submit
      set: policy.model_name=Qwen/Qwen2.5-1.5B
      tokens: [null, 314]
      s: [10.8, 7.56, 0.8, null, 1.36]
- name: seonjinn
  address: https://github.com/seonjinn/RL
  note: >-
    The report "DynamicSD Under Synchronous RL Rollout". A step is the sum of its three phases, and the length is from NeMo
    RL's table. The profile nemo_rl was fitted to NVIDIA's own runs of this recipe.
  gpu: GB200
  tokens: [null, 3199]
  files:
    recipe:
      repository: seonjinn/RL
      commit: c9277a3
      path: examples/configs/recipes/llm/performance/grpo-qwen3-30ba3b-4n4g.yaml
      read:
        sha256: e08e70c76b320819ec9fd3c3a7ec922f7b1173d2a3e313e991a30739f6b7b954
        program: run_grpo.py
        settings: >-
          cluster.gpus_per_node=4 cluster.num_nodes=4 grpo.adv_estimator.name=grpo grpo.adv_estimator.normalize_rewards=True
          grpo.adv_estimator.use_leave_one_out_baseline=True grpo.async_grpo.enabled=False grpo.max_num_steps=1000000 grpo.max_rollout_turns=1
          grpo.normalize_rewards=True grpo.num_generations_per_prompt=32 grpo.num_prompts_per_step=64 grpo.use_dynamic_sampling=False
          grpo.use_leave_one_out_baseline=True grpo.val_period=10 loss_fn.force_on_policy_ratio=False loss_fn.reference_policy_kl_penalty=0.01
          loss_fn.sequence_level_importance_ratios=False loss_fn.token_level_loss=True loss_fn.use_kl_in_reward=False policy.dtensor_cfg._v2=True
          policy.dtensor_cfg.context_parallel_size=1 policy.dtensor_cfg.lora_cfg.alpha=32 policy.dtensor_cfg.lora_cfg.dim=8
          policy.dtensor_cfg.lora_cfg.dropout_position=post policy.dtensor_cfg.lora_cfg.lora_A_init=xavier policy.dtensor_cfg.lora_cfg.match_all_linear=True
          policy.dtensor_cfg.lora_cfg.use_triton=True policy.dtensor_cfg.tensor_parallel_size=1 policy.dynamic_batching.enabled=False
          policy.generation.backend=vllm policy.generation.colocated.enabled=True policy.generation.max_new_tokens=4096 policy.generation.mcore_generation_config.block_size_tokens=256
          policy.generation.mcore_generation_config.buffer_size_gb=10 policy.generation.mcore_generation_config.enable_chunked_prefill=True
          policy.generation.mcore_generation_config.max_tokens=16384 policy.generation.mcore_generation_config.num_cuda_graphs=4
          policy.generation.mcore_generation_config.use_cuda_graphs_for_non_decode_steps=True policy.generation.vllm_cfg.enable_vllm_metrics_logger=True
          policy.generation.vllm_cfg.enforce_eager=False policy.generation.vllm_cfg.expert_parallel_size=1 policy.generation.vllm_cfg.gpu_memory_utilization=0.6
          policy.generation.vllm_cfg.kv_cache_dtype=auto policy.generation.vllm_cfg.max_model_len=4096 policy.generation.vllm_cfg.pipeline_parallel_size=1
          policy.generation.vllm_cfg.precision=bfloat16 policy.generation.vllm_cfg.tensor_parallel_size=1 policy.generation.vllm_cfg.vllm_metrics_logger_interval=0.5
          policy.logprob_batch_size=1 policy.max_total_sequence_length=4096 policy.megatron_cfg.activation_checkpointing=False
          policy.megatron_cfg.apply_rope_fusion=True policy.megatron_cfg.bias_activation_fusion=True policy.megatron_cfg.context_parallel_size=1
          policy.megatron_cfg.converter_type=Qwen2ForCausalLM policy.megatron_cfg.distributed_data_parallel_config.data_parallel_sharding_strategy=optim_grads_params
          policy.megatron_cfg.distributed_data_parallel_config.grad_reduce_in_fp32=False policy.megatron_cfg.distributed_data_parallel_config.overlap_grad_reduce=True
          policy.megatron_cfg.distributed_data_parallel_config.overlap_param_gather=True policy.megatron_cfg.empty_unused_memory_level=1
          policy.megatron_cfg.enabled=True policy.megatron_cfg.env_vars.PYTORCH_CUDA_ALLOC_CONF=expandable_segments:False
          policy.megatron_cfg.expert_model_parallel_size=16 policy.megatron_cfg.expert_tensor_parallel_size=1 policy.megatron_cfg.fp8_cfg.enabled=False
          policy.megatron_cfg.fp8_cfg.fp8=e4m3 policy.megatron_cfg.fp8_cfg.fp8_recipe=blockwise policy.megatron_cfg.freeze_moe_router=True
          policy.megatron_cfg.moe_router_dtype=fp64 policy.megatron_cfg.moe_token_dispatcher_type=alltoall policy.megatron_cfg.optimizer.adam_beta1=0.9
          policy.megatron_cfg.optimizer.adam_beta2=0.999 policy.megatron_cfg.optimizer.adam_eps=1e-08 policy.megatron_cfg.optimizer.bf16=True
          policy.megatron_cfg.optimizer.min_lr=3e-08 policy.megatron_cfg.optimizer.optimizer=adam policy.megatron_cfg.optimizer.optimizer_cpu_offload=False
          policy.megatron_cfg.optimizer.params_dtype=float32 policy.megatron_cfg.optimizer.sgd_momentum=0.9 policy.megatron_cfg.optimizer.use_distributed_optimizer=True
          policy.megatron_cfg.optimizer.use_precision_aware_optimizer=True policy.megatron_cfg.optimizer.weight_decay=0.01
          policy.megatron_cfg.peft.alpha=32 policy.megatron_cfg.peft.dim=8 policy.megatron_cfg.peft.dropout_position=post
          policy.megatron_cfg.peft.enabled=False policy.megatron_cfg.peft.lora_A_init_method=xavier policy.megatron_cfg.peft.lora_B_init_method=zero
          policy.megatron_cfg.pipeline_dtype=bfloat16 policy.megatron_cfg.pipeline_model_parallel_size=1 policy.megatron_cfg.scheduler.end_weight_decay=0.01
          policy.megatron_cfg.scheduler.lr_decay_iters=1000 policy.megatron_cfg.scheduler.lr_decay_style=constant policy.megatron_cfg.scheduler.lr_warmup_init=3e-08
          policy.megatron_cfg.scheduler.lr_warmup_iters=50 policy.megatron_cfg.scheduler.start_weight_decay=0.01 policy.megatron_cfg.scheduler.weight_decay_incr_style=constant
          policy.megatron_cfg.tensor_model_parallel_size=1 policy.model_name=Qwen/Qwen3-30B-A3B policy.sequence_packing.enabled=True
          policy.sequence_packing.train_mb_tokens=4096 policy.train_global_batch_size=512 policy.train_micro_batch_size=1
  runs:
    nemo30b:
      file: recipe
      s: [206.2, 68.5, 43.1, null, 94.6]
    nemo30b-eagle:
      like: nemo30b
      set: >-
        policy.generation.vllm_kwargs.speculative_config.method=eagle3 policy.generation.vllm_kwargs.speculative_config.model=draft
        policy.generation.vllm_kwargs.speculative_config.num_speculative_tokens=3
      s: [179.1, 41.2, 45.9, null, 92.1]
  pairs:
  - [speculation, nemo30b, nemo30b-eagle]
