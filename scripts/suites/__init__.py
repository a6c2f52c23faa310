"""The parts of single scripts, each under the name of its script."""
