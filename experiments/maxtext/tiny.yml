# A tiny Llama with four replicas on CPU devices. Its base turns MaxText's cloud features off.
base_config: decoupled_base_test.yml
hardware: cpu
skip_jax_distributed_system: true
monitor_step_time_deviation: false
enable_gcp_step_deviation_metrics: false
enable_rolling_window_goodput: false

ici_data_parallelism: 4
base_emb_dim: 64
base_mlp_dim: 128
base_num_query_heads: 2
base_num_kv_heads: 2
head_dim: 32
base_num_decoder_layers: 2
vocab_size: 256
max_target_length: 32
max_prefill_predict_length: 8
dtype: float32

dataset_type: synthetic
per_device_batch_size: 4
learning_rate: 3.e-3
learning_rate_schedule_steps: 301
steps: 301
eval_interval: 100
eval_steps: 16
enable_checkpointing: true
checkpoint_period: 80
