"""How the adapters follow a Trainer or Fabric. ``adapters/lightning.py`` has the map."""
