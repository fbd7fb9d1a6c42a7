"""What a training loop needs besides exchanges. The adapters drive it, and it knows no framework.

``job``             creates and destroys the default process group
``tracker``         joins the loss, and ends a step
``report``          measures the traffic
``agreement``       lets the ranks compare their progress between steps
``ddp``             completes DDP's all-reduce on a rank without gradients
``initial_values``  finds the differing weights that DDP would overwrite
``overrides``       replaces a method of a framework's object
``data/``           samplers, uneven batches and evaluation
``parts/``          ranks that have different parameters. No other module here imports this package
"""
