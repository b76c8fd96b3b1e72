"""The rule for names that only people read, such as those of budgets and API tokens."""

LABEL_MAX = 64
LABEL_RULE = f"up to {LABEL_MAX} printable characters"


def is_label(text: str) -> bool:
    """Return whether a text is a valid label, which always prints as one line."""
    return 0 < len(text) <= LABEL_MAX and text.isprintable() and not text.isspace()
