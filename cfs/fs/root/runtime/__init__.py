"""The machinery that runs the root group's features."""
