"""Samplers, uneven numbers of batches, and the outputs of an evaluation."""
