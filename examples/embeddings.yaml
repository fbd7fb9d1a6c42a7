# The config for embeddings.py. Nothing in it depends on the number of ranks.
seed_everything: 0
model:
  name: sentence-transformers/all-MiniLM-L6-v2
  topology:
    class_path: collectives.Ring
  batch_size: 16 # Three ranks get 6, 5 and 5 queries.
  chunk_size: 4
trainer:
  accelerator: cpu
  max_steps: 30
  val_check_interval: 10
  check_val_every_n_epoch: null # Count the interval across epochs.
  logger: false
  enable_progress_bar: false
  enable_model_summary: false
  callbacks:
    - class_path: ModelCheckpoint # Saves after each validation.
      init_args:
        dirpath: lightning_logs/embeddings
        filename: last
        enable_version_counter: false
