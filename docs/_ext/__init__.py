"""Custom Sphinx extensions for the documentation site."""
