"""Turns a tagged commit into a signed release directory, without contacting any service.

notes       versions from tags; release notes from the changelog or from commits
sbom        the CycloneDX bill of materials of a bundle
provenance  the SLSA provenance statement and its envelope
cosign      signs with a key

`cfs.fs.node.release` defines the checksums and their signature, because nodes verify them.
"""
