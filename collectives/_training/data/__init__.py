"""Samplers, uneven numbers of batches, and the outputs of an evaluation.

``sampler``     ``distributed_sampler``, which gives the same samples to the ranks that split them
``even_steps``  ``even_steps``, which gives all ranks equally many batches
``samples``     ``gather_samples``, which puts the outputs of all ranks in the order of the data set
``replay``      finds out which samples a loader has yielded
"""
