"""The parts of scripts/bad-days."""
