"""Measures CI runs. Uses only the standard library, because it also measures `make setup`.

results  the pytest hook that logs each test's outcome and duration
runs     runs a make target, finds flaky tests, and keeps the history
report   the history as an HTML page with charts, and as a Markdown summary
"""
