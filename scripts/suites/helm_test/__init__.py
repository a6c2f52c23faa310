"""The parts of scripts/helm-test."""
