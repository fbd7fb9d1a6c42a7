"""Samplers, uneven numbers of batches, and the outputs of an evaluation.

``sampler``     ``distributed_sampler``, which gives the same samples to the ranks that split them
``even_steps``  ``even_steps``, which gives all ranks equally many batches
``samples``     ``gather_samples``, which returns one row for each sample of any rank, in order
``columns``     splits the outputs of one rank into their fields
``records``     turns many small records into a few long tensors, and back
``ids``         turns the ids into a vector, and finds the first row of each id
``indices``     finds out which samples a loader has yielded, where that is certain
``repeats``     compares the rows of an id that occurs more than once
"""
