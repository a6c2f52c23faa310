"""The models and bounds of scripts/model-check."""
