"""The parts of scripts/bench: one module for each measurement, and `page` for the manual."""
