"""The browser tests of the console; scripts/console-test runs them."""
