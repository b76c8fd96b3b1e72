"""The S3 wire protocol: requests, responses, XML, checksums and error codes.

request          a parsed S3 request
hosts            virtual-hosted-style bucket names
query_headers    headers passed in the query of a presigned URL
copy_source      decodes the source of a copy
conditions       conditional requests (`If-Match` and others)
payload          decodes and verifies request bodies
form             parses `multipart/form-data` uploads
digests          checksum algorithms
checking         computes checksums of large bodies in threads
checksum_join    combines the checksums of parts
whole_checksums  verifies the checksums in `CompleteMultipartUpload`
documents        reads and writes XML
shapes           the elements allowed in each XML request
tagging          object and bucket tags
scalars          parses numbers and dates
wildcards        patterns with `*` and `?`
errors           S3 error codes, and their mapping from CFS errors
responses        error responses, and keep-alive responses for slow operations
"""
