"""Helpers for data loading and evaluation: samplers, uneven inputs and gathering outputs.

``sampler``         gives the same samples to the ranks that shard them (``distributed_sampler``)
``batch_sampler``   yields the same global batches on any number of ranks (``global_batch_sampler``)
``seeding``         gives each sample the same random numbers on any rank (``SeededDataset``)
``even_steps``      makes every rank run the same number of steps (``even_steps``)
``gather_samples``  collects one row per sample from all ranks, in order (``gather_samples``)

These modules support ``batch_sampler``:

``position``        tracks the epoch and step that the next pass starts at
``order``           holds the options, and runs a user's sampler under seeded generators
``epoch``           cuts an epoch into global batches, and slices them for a rank
``agreement``       checks that all ranks have the same order
``permutation``     shuffles a dataset's indices without storing them

The remaining modules support ``gather_samples``:

``columns``         splits one rank's outputs into a column per field
``loader_indices``  recovers the dataset indices of the batches that a loader yielded
``deduplicate``     reads the sample ids, drops duplicates and computes the sort order
``row_equality``    checks that a duplicate matches the row we keep, up to rounding
``packing``         packs many small records into a few long tensors, and unpacks them
"""
