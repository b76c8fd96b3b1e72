"""Translates the errors of S3 and obstore into those of CFS.

obstore classifies errors by HTTP status alone, which is not enough: S3 reports both an expired
token and an idle connection with 400, and both a missing bucket and a missing object with 404. The
S3 error code is therefore taken from the response body. The rest of the body is never quoted,
because it can contain the access key id and the session token.
"""

from __future__ import annotations

import re

from cfs.core.errors import CfsError, Corrupt, NotFound, Refused, Unavailable

VIRTUAL_HOST, CHECKSUM = "virtual host", "checksum"
"""The values of an error's detail `demand`: what the service misses in the request."""
_CODE = re.compile(r"<Code>(\w{1,64})</Code>")
_STATUS = re.compile(r"status code: (\d{3})")
_METADATA_REQUEST = re.compile(r"/latest/(api/token|meta-data/iam/security-credentials/)")
_EXPIRED = {"ExpiredToken", "TokenRefreshRequired"}
_KEY_AT_FAULT = re.compile(r"|.*(Access|Signature|Token|Credential|Auth|Security|Account).*")
_HOST_DEMANDED = {
    "SecondLevelDomainForbidden",  # Alibaba OSS
    "PathStyleDomainForbidden",  # Tencent COS
    "VirtualHostDomainRequired",  # Huawei OBS
    "InvalidPathAccess",  # Volcengine TOS
}
_CHECKSUM_DEMANDED = {"InvalidRequest", "MissingContentMD5"}
_HOST = re.compile(r"performing \w+ https?://([^/\s]+)")
_NETWORK_FAULTS = {
    "TimedOut": "the request timed out",
    "timed out": "the request timed out",
    "dns error": "the name of {} cannot be resolved",
    "ConnectionRefused": "{} refuses connections",
}
_TRANSIENT = {"RequestTimeout", "IncompleteBody", "BadDigest", "XAmzContentSHA256Mismatch"}
_WRONG_REGION = "the bucket is in another region; set --s3-region"
_PERMANENT = {
    "NoSuchBucket": "there is no such bucket; create it first",
    "RequestTimeTooSkewed": "the service's clock differs from this machine's; synchronise them",
    "InvalidObjectState": "an object is archived; restore it, and remove the lifecycle rule",
    "AuthorizationHeaderMalformed": _WRONG_REGION,
}
_LIBRARY_MESSAGES = {
    "redirect without LOCATION": _WRONG_REGION,
    "InvalidCertificate": "the service's TLS certificate is not trusted; check its CA and name",
}


def translate(error: Exception, location: str, name: str) -> CfsError:
    """Return the CFS error for a failed request. Only Unavailable and Corrupt merit a retry."""
    text = str(error)
    if _METADATA_REQUEST.search(text):  # its 404 says nothing about the object
        return Unavailable(f"{location}: the instance metadata service provides no IAM role")
    code = match[1] if (match := _CODE.search(text)) else ""
    status = int(match[1]) if (match := _STATUS.search(text)) else 0
    advice = _PERMANENT.get(code) or next(
        (advice for symptom, advice in _LIBRARY_MESSAGES.items() if symptom in text), ""
    )
    if advice:
        return Refused(f"{location}: {advice}", status=status)
    if code in _HOST_DEMANDED:
        message = f"{location}: the service requires virtual-hosted addresses ({code})"
        return Refused(f"{message}; check --s3-endpoint", status=status, demand=VIRTUAL_HOST)
    if status:
        return _from_status(status, code, location, name)
    if isinstance(error, FileNotFoundError):
        return NotFound(f"{location}/{name} does not exist")
    host = match[1] if (match := _HOST.search(text)) else "the service"
    reason = next(
        (fault.format(host) for symptom, fault in _NETWORK_FAULTS.items() if symptom in text),
        text.partition("\n")[0].rpartition(" - ")[2],
    )
    return Unavailable(f"{location} cannot be reached: {reason[:200]}")


def _from_status(status: int, code: str, location: str, name: str) -> CfsError:
    answer = f"HTTP {status} {code}".rstrip()
    if status == 403 and not _KEY_AT_FAULT.fullmatch(code):
        return Refused(
            f"{location}: the service forbids the request ({answer}); look that code up in its "
            "manual. If it requires virtual-hosted addresses, write --s3-endpoint as "
            "https://BUCKET.HOST",
            status=status,
        )
    if status in (401, 403) or code in {*_EXPIRED, "InvalidToken"}:
        reason = "they have expired" if code in _EXPIRED else answer
        return Refused(f"{location} rejects these credentials ({reason})", credentials=True)
    if status == 404:
        return NotFound(f"{location}/{name} does not exist")
    if status == 416:
        return Corrupt(f"{location}/{name} is shorter than expected")
    if status in (429, 503):
        return Unavailable(f"{location} is throttling requests ({answer})")
    if (status >= 500 and status != 501) or status in (408, 409) or code in _TRANSIENT:
        return Unavailable(f"{location} cannot be reached: {answer}")
    message = f"{location}/{name}: the service refuses the request ({answer})"
    return Refused(message, status=status, demand=CHECKSUM if code in _CHECKSUM_DEMANDED else "")
