"""The parts of scripts/monitoring-test."""
