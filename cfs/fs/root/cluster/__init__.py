"""Members, health, keys, the audit log and upgrades."""
