rules:
  # actionlint 1.7 rejects the `$/` syntax that this audit suggests for local actions.
  self-repository:
    disable: true
