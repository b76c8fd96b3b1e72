"""The objects package."""
