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

from Crypto.Cipher import AES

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
    cipher = AES.new(master_key, AES.MODE_GCM, nonce=nonce, mac_len=_TAG_BYTES)
    cipher.update(purpose.encode())
    ciphertext, tag = cipher.encrypt_and_digest(secret)
    return bytes([_VERSION]) + nonce + tag + ciphertext


def unwrap(master_key: bytes, wrapped: bytes, *, purpose: str) -> bytes:
    """Decrypt a wrapped secret. Raises Newer, or Corrupt for a wrong key, purpose or data."""
    assert len(master_key) == MASTER_KEY_BYTES
    if len(wrapped) < _HEADER_BYTES:
        raise Corrupt(f"the wrapped {purpose} is truncated: restore an intact copy")
    version = wrapped[0]
    nonce, tag = wrapped[1 : 1 + _NONCE_BYTES], wrapped[1 + _NONCE_BYTES : _HEADER_BYTES]
    cipher = AES.new(master_key, AES.MODE_GCM, nonce=nonce, mac_len=_TAG_BYTES)
    cipher.update((b"" if version == _VERSION else bytes([version])) + purpose.encode())
    try:
        secret = cipher.decrypt_and_verify(wrapped[_HEADER_BYTES:], tag)
    except ValueError:
        raise Corrupt(
            f"the wrapped {purpose} cannot be decrypted: wrong master key or damage; "
            "restore the right one"
        ) from None
    if version != _VERSION:
        raise _FORMAT.later(version, f"the wrapped {purpose}")
    return secret
