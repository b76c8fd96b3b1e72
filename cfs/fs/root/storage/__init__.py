"""Placement, maintenance, checks and tiering of stored data."""
