"""The client side of OpenID Connect, for the root leader and the S3 gateways.

errors     the reasons for which a token is refused
transport  sends HTTP requests to a provider
tokens     verifies a token's signature and claims, with PyJWT
issuers    caches each provider's endpoints and signing keys
code_flow  the authorization code flow with PKCE, and the sign-out at a provider
claims     reads claims, and finds the rules that they match
accounts   maps claims to a user and groups
"""
