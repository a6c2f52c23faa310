"""The parts of scripts/load-test."""
