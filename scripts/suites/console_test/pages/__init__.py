"""Scenarios and views, one file for each page of the console. The runner imports every file here."""
