"""Pure transformations between file contents and stored chunks.

    chunking     content-defined chunk boundaries (FastCDC), frozen across releases
    digest       keyed chunk ids and subkeys (BLAKE3)
    compression  zstd, used only if it saves space; size-limited decompression
    proof        MACs that prevent storage nodes from forging chunk references
    encryption   the encrypted chunk format (AES-256-GCM)
    frames       the body of a chunk whose 32 KiB frames can be read separately
    pipeline     encryption and decryption of chunks under every key version

Nothing here blocks, and the heavy work is native code. It releases the GIL for all but short
inputs, so callers run it in threads.
"""
