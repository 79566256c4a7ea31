# The command of each row. Set SEED to 1, 2 or 3. run.py writes this file.

# long: 4 nodes, home link, exact average in int2, Muon
jaxdec train --config=pretrain:int2 --config.steps=3000 --config.local_steps=30 --config.outer.fragments=5 --config.outer.learning_rate=1.0 --config.outer.momentum=0.53 --config.algorithm.learning_rate=0.012 --config.outer.delay=4 --config.seed=$SEED --workdir=runs/worth/0-$SEED

# long: 16 nodes, home link, exact average in int2, Muon
jaxdec train --config=pretrain:int2 --config.steps=3000 --config.nodes=16 --config.local_steps=30 --config.outer.fragments=5 --config.outer.learning_rate=1.0 --config.outer.momentum=0.66 --config.algorithm.learning_rate=0.012 --config.outer.delay=4 --config.seed=$SEED --workdir=runs/worth/1-$SEED

# lora: one machine, 2× the time in batches, AdamW
jaxdec train --config=finetune:fast --config.steps=80 --config.nodes=1 --config.model.remat=False '--config.data.files=runs/worth/pairs/train*.jsonl' --config.data.test_files=runs/worth/pairs/test.jsonl --config.data.context=64 --config.wire_dtype=None --config.batch_size=1 --config.local_steps=None --config.seed=$SEED --workdir=runs/worth/2-$SEED

# lora: one machine, 4× the time in batches, AdamW
jaxdec train --config=finetune:fast --config.steps=160 --config.nodes=1 --config.model.remat=False '--config.data.files=runs/worth/pairs/train*.jsonl' --config.data.test_files=runs/worth/pairs/test.jsonl --config.data.context=64 --config.wire_dtype=None --config.batch_size=1 --config.local_steps=4 --config.outer.learning_rate=0.7 --config.seed=$SEED --workdir=runs/worth/3-$SEED

# lora: 4 nodes, short link, exact average in int8, AdamW
jaxdec train --config=finetune:fast --config.steps=40 --config.model.remat=False '--config.data.files=runs/worth/pairs/train*.jsonl' --config.data.test_files=runs/worth/pairs/test.jsonl --config.data.context=64 --config.batch_size=4 --config.local_steps=2 --config.outer.fragments=2 --config.algorithm.learning_rate=0.002 --config.outer.delay=1 --config.seed=$SEED --workdir=runs/worth/4-$SEED

# stdlib: one machine, 1× the time in batches, Muon
jaxdec train --config=pretrain:int2 --config.nodes=1 --config.wire_dtype=None --config.algorithm.learning_rate=0.007 --config.schedule.warmup_steps=48 --config.local_steps=16 --config.outer.learning_rate=0.5 --config.outer.momentum=0.65 --config.algorithm.weight_decay=0.08 --config.algorithm.adam_scale=2.0 --config.algorithm.embedding_scale=1.0 --config.seed=$SEED --workdir=runs/worth/5-$SEED

# stdlib: one machine, 2× the time in batches, Muon
jaxdec train --config=pretrain:int2 --config.nodes=1 --config.wire_dtype=None --config.batch_size=8 --config.algorithm.learning_rate=0.007 --config.schedule.warmup_steps=48 --config.local_steps=12 --config.outer.learning_rate=0.5 --config.outer.momentum=0.65 --config.algorithm.weight_decay=0.08 --config.algorithm.adam_scale=3.0 --config.algorithm.embedding_scale=1.0 --config.seed=$SEED --workdir=runs/worth/6-$SEED

# stdlib: one machine, 4× the time in batches, Muon
jaxdec train --config=pretrain:int2 --config.steps=1920 --config.nodes=1 --config.wire_dtype=None --config.batch_size=8 --config.algorithm.learning_rate=0.006 --config.schedule.warmup_steps=19 --config.local_steps=20 --config.outer.learning_rate=0.5 --config.outer.momentum=0.65 --config.algorithm.weight_decay=0.08 --config.algorithm.adam_scale=3.0 --config.algorithm.embedding_scale=1.0 --config.seed=$SEED --workdir=runs/worth/7-$SEED

# stdlib: one machine, 8× the time in batches, Muon
jaxdec train --config=pretrain:int2 --config.steps=2560 --config.nodes=1 --config.wire_dtype=None --config.batch_size=12 --config.algorithm.learning_rate=0.009 --config.schedule.warmup_steps=13 --config.local_steps=16 --config.outer.learning_rate=0.5 --config.outer.momentum=0.6 --config.algorithm.weight_decay=0.045 --config.seed=$SEED --workdir=runs/worth/8-$SEED

# stdlib: one machine, 16× the time in batches, Muon
jaxdec train --config=pretrain:int2 --config.steps=3840 --config.nodes=1 --config.wire_dtype=None --config.batch_size=16 --config.algorithm.learning_rate=0.009 --config.schedule.warmup_steps=19 --config.local_steps=16 --config.outer.learning_rate=0.5 --config.outer.momentum=0.6 --config.algorithm.weight_decay=0.035 --config.seed=$SEED --workdir=runs/worth/9-$SEED

# stdlib: one machine, 32× the time in batches, Muon
jaxdec train --config=pretrain:int2 --config.steps=3840 --config.nodes=1 --config.wire_dtype=None --config.batch_size=32 --config.algorithm.learning_rate=0.009 --config.schedule.warmup_steps=19 --config.local_steps=16 --config.outer.learning_rate=0.5 --config.outer.momentum=0.6 --config.algorithm.weight_decay=0.03 --config.seed=$SEED --workdir=runs/worth/10-$SEED

# stdlib: one machine, 2× the time in FLOPs, Muon
jaxdec train --config=pretrain:int2 --config.steps=302 --config.nodes=1 --config.wire_dtype=None --config.batch_size=16 --config.algorithm.learning_rate=0.012 --config.schedule.warmup_steps=15 --config.local_steps=10 --config.outer.learning_rate=0.5 --config.outer.momentum=0.6 --config.algorithm.weight_decay=0.07 --config.seed=$SEED --workdir=runs/worth/11-$SEED

# stdlib: one machine, 4× the time in FLOPs, Muon
jaxdec train --config=pretrain:int2 --config.steps=371 --config.nodes=1 --config.wire_dtype=None --config.batch_size=32 --config.algorithm.learning_rate=0.015 --config.schedule.warmup_steps=15 --config.local_steps=8 --config.outer.learning_rate=0.5 --config.outer.momentum=0.6 --config.algorithm.weight_decay=0.06 --config.seed=$SEED --workdir=runs/worth/12-$SEED

# stdlib: one machine, 8× the time in FLOPs, Muon
jaxdec train --config=pretrain:int2 --config.steps=677 --config.nodes=1 --config.wire_dtype=None --config.batch_size=36 --config.algorithm.learning_rate=0.021 --config.schedule.warmup_steps=15 --config.local_steps=12 --config.outer.learning_rate=0.5 --config.outer.momentum=0.6 --config.algorithm.weight_decay=0.05 --config.seed=$SEED --workdir=runs/worth/13-$SEED

# stdlib: one machine, 16× the time in FLOPs, Muon
jaxdec train --config=pretrain:int2 --config.steps=837 --config.nodes=1 --config.wire_dtype=None --config.batch_size=64 --config.algorithm.learning_rate=0.015 --config.schedule.warmup_steps=15 --config.local_steps=10 --config.outer.learning_rate=0.5 --config.outer.momentum=0.6 --config.seed=$SEED --workdir=runs/worth/14-$SEED

# stdlib: one machine, 32× the time in FLOPs, Muon
jaxdec train --config=pretrain:int2 --config.steps=1674 --config.nodes=1 --config.wire_dtype=None --config.batch_size=64 --config.algorithm.learning_rate=0.013 --config.schedule.warmup_steps=15 --config.local_steps=14 --config.outer.learning_rate=0.5 --config.outer.momentum=0.6 --config.algorithm.weight_decay=0.035 --config.seed=$SEED --workdir=runs/worth/15-$SEED

# stdlib: 4 nodes, fast link, exact average in int2, Muon
jaxdec train --config=pretrain:int2 --config.local_steps=5 --config.outer.fragments=5 --config.outer.learning_rate=1.0 --config.outer.momentum=0.53 --config.outer.delay=1 --config.seed=$SEED --workdir=runs/worth/16-$SEED

# stdlib: 4 nodes, fast link, all-reduce in int2, Muon
jaxdec train --config=pretrain:int2 --config.steps=128 --config.nodes=1 --config.wire_dtype=None --config.batch_size=64 --config.local_steps=None --config.outer.name=nesterov --config.algorithm.learning_rate=0.022 --config.algorithm.momentum=0.8 --config.schedule.warmup_steps=7 --config.algorithm.weight_decay=0.1 --config.algorithm.adam_scale=2.0 --config.algorithm.embedding_scale=1.0 --config.seed=$SEED --workdir=runs/worth/17-$SEED

# stdlib: 16 nodes, fast link, exact average in int2, Muon
jaxdec train --config=pretrain:int2 --config.nodes=16 --config.local_steps=4 --config.outer.fragments=4 --config.outer.learning_rate=1.0 --config.outer.momentum=0.65 --config.outer.delay=1 --config.seed=$SEED --workdir=runs/worth/18-$SEED

# stdlib: 16 nodes, fast link, exact average in int8, Muon
jaxdec train --config=pretrain:int2 --config.nodes=16 --config.wire_dtype=int8 --config.local_steps=9 --config.outer.fragments=9 --config.outer.learning_rate=1.0 --config.outer.momentum=0.66 --config.outer.delay=2 --config.seed=$SEED --workdir=runs/worth/19-$SEED

# stdlib: 16 nodes, fast link, gossip in int8, Muon
jaxdec train --config=pretrain:int2 --config.nodes=16 --config.wire_dtype=int8 --config.topology.name=one_peer_exponential --config.outer.name=nesterov --config.local_steps=8 --config.outer.fragments=8 --config.outer.learning_rate=0.7 --config.outer.momentum=0.87 --config.outer.delay=2 --config.algorithm.learning_rate=0.012 --config.seed=$SEED --workdir=runs/worth/20-$SEED

# stdlib: 16 nodes, fast link, all-reduce in int2, Muon
jaxdec train --config=pretrain:int2 --config.steps=189 --config.nodes=1 --config.wire_dtype=None --config.batch_size=128 --config.local_steps=None --config.outer.name=nesterov --config.algorithm.learning_rate=0.022 --config.algorithm.momentum=0.8 --config.schedule.warmup_steps=9 --config.algorithm.weight_decay=0.1 --config.algorithm.adam_scale=2.0 --config.algorithm.embedding_scale=1.0 --config.seed=$SEED --workdir=runs/worth/21-$SEED

# stdlib: 16 nodes, fast link, exact average in int8, AdamW
jaxdec train --config=pretrain:int2 --config.nodes=16 --config.wire_dtype=int8 --config.algorithm.name=decentralized_adamw --config.algorithm.momentum=None --config.algorithm.adam_scale=None --config.algorithm.embedding_scale=None --config.local_steps=9 --config.outer.fragments=3 --config.outer.learning_rate=1.0 --config.outer.momentum=0.6 --config.algorithm.learning_rate=0.0025 --config.schedule.warmup_steps=240 --config.algorithm.b2=0.95 --config.outer.delay=5 --config.algorithm.b1=0.5 --config.algorithm.weight_decay=0.0 --config.seed=$SEED --workdir=runs/worth/22-$SEED

# stdlib: 16 nodes, fast link, gossip in int8, AdamW
jaxdec train --config=pretrain:int2 --config.nodes=16 --config.wire_dtype=int8 --config.topology.name=one_peer_exponential --config.outer.name=nesterov --config.algorithm.name=decentralized_adamw --config.algorithm.momentum=None --config.algorithm.adam_scale=None --config.algorithm.embedding_scale=None --config.local_steps=8 --config.outer.fragments=3 --config.outer.learning_rate=0.6 --config.outer.momentum=0.75 --config.algorithm.learning_rate=0.0025 --config.schedule.warmup_steps=240 --config.algorithm.b2=0.98 --config.outer.delay=3 --config.algorithm.b1=0.5 --config.seed=$SEED --workdir=runs/worth/23-$SEED

# stdlib: 4 nodes, home link, exact average in int2, Muon
jaxdec train --config=pretrain:int2 --config.local_steps=15 --config.outer.fragments=10 --config.outer.learning_rate=1.0 --config.outer.momentum=0.54 --config.outer.delay=2 --config.seed=$SEED --workdir=runs/worth/24-$SEED

# stdlib: 4 nodes, home link, sparse updates, Muon
jaxdec train --config=pretrain:int2 --config.wire_dtype=None --config.outer.name=sparseloco --config.local_steps=4 --config.outer.fragments=4 --config.outer.learning_rate=0.7 --config.outer.momentum=0.9 --config.algorithm.learning_rate=0.008 --config.algorithm.weight_decay=0.1 --config.algorithm.adam_scale=4.0 --config.algorithm.embedding_scale=1.0 --config.outer.delay=2 --config.seed=$SEED --workdir=runs/worth/25-$SEED

# stdlib: 4 nodes, home link, all-reduce in int2, Muon
jaxdec train --config=pretrain:int2 --config.steps=36 --config.nodes=1 --config.wire_dtype=None --config.batch_size=128 --config.local_steps=None --config.outer.name=nesterov --config.algorithm.learning_rate=0.022 --config.algorithm.momentum=0.8 --config.schedule.warmup_steps=2 --config.algorithm.weight_decay=0.1 --config.algorithm.adam_scale=2.0 --config.algorithm.embedding_scale=1.0 --config.seed=$SEED --workdir=runs/worth/26-$SEED
