"""The warning for public names that have been renamed."""

import warnings


def warn_renamed(old: str, new: str) -> None:
    """Issues a `DeprecationWarning` that points at the caller of the deprecated alias."""
    warnings.warn(f"`{old}` is deprecated; use `{new}`", DeprecationWarning, stacklevel=3)
