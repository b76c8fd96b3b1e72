"""Key wrapping: the format of a secret encrypted with the master key.

    offset  size  field
         0     1  version  1
         1    12  nonce    random
        13    16  tag      AES-256-GCM
        29     n  secret   encrypted

The purpose (`volume-key/3`, `authority-key`) is the associated data: a wrapped secret that is put
in another one's place fails to decrypt. A later version keeps nonce, tag and cipher, and has its
number (one byte) before the purpose in the associated data, which distinguishes it from damage.
Not for the data path: that is `cfs.core.data`.
"""

from __future__ import annotations

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cfs.core.errors import Corrupt
from cfs.core.formats import Format
from cfs.net.ports import Entropy

MASTER_KEY_BYTES = 32
_FORMAT = Format("a wrapped secret", "what needs it is refused")
_VERSION = _FORMAT.version
_NONCE_BYTES = 12
_TAG_BYTES = 16
_HEADER_BYTES = 1 + _NONCE_BYTES + _TAG_BYTES


def wrap(master_key: bytes, secret: bytes, *, purpose: str, entropy: Entropy) -> bytes:
    """Encrypt `secret` with the master key, bound to `purpose`."""
    assert len(master_key) == MASTER_KEY_BYTES
    nonce = entropy.random_bytes(_NONCE_BYTES)
    sealed = AESGCM(master_key).encrypt(nonce, secret, purpose.encode())
    return bytes([_VERSION]) + nonce + sealed[-_TAG_BYTES:] + sealed[:-_TAG_BYTES]


def unwrap(master_key: bytes, wrapped: bytes, *, purpose: str) -> bytes:
    """Decrypt a wrapped secret. Raises Newer, or Corrupt for a wrong key, purpose or data."""
    assert len(master_key) == MASTER_KEY_BYTES
    if len(wrapped) < _HEADER_BYTES:
        raise Corrupt(f"the wrapped {purpose} is truncated: restore an intact copy")
    version = wrapped[0]
    nonce, tag = wrapped[1 : 1 + _NONCE_BYTES], wrapped[1 + _NONCE_BYTES : _HEADER_BYTES]
    associated = (b"" if version == _VERSION else bytes([version])) + purpose.encode()
    try:
        secret = AESGCM(master_key).decrypt(nonce, wrapped[_HEADER_BYTES:] + tag, associated)
    except InvalidTag:
        raise Corrupt(
            f"the wrapped {purpose} cannot be decrypted: wrong master key or damage; "
            "restore the right one"
        ) from None
    if version != _VERSION:
        raise _FORMAT.later(version, f"the wrapped {purpose}")
    return secret
