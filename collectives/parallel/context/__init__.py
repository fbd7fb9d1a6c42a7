"""Context parallelism: models whose sequences are sharded across ranks.

``convert`` and ``state`` handle any model. The other modules serve the text models of transformers.
"""

from .convert import context_parallel

__all__ = ["context_parallel"]
