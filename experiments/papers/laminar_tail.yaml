# Chosen after laminar_relay.yaml had run. The paper's engines are slower than Libra's, above all with few requests left:
# the batch of its Figure 9 takes 640 s. Engines without CUDA graphs stand in for that; the paper does not name them.
base_config: laminar_relay.yaml
name: papers_laminar_tail
description: Laminar with and without repacking, on engines that are slow in the tail.
heterogeneous_rollout: {engine: {enforce_eager: true}}
