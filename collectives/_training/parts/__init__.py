"""Models whose ranks have, or use, different parameters. Start in ``local_parts.py``."""
