"""A small HTTP/1.1 server on trio, used for metrics, health checks and S3, and a client.

    async def handle(request: Request) -> Response:
        return Response(body=b"ok")

    service = Service(handle, name="health")
    await nursery.start(service.run, "127.0.0.1", 9100)

message     request and response types
head        parses request headers with h11 and writes response headers
stream      socket I/O, with or without TLS, and timeouts for slow peers
body        reads request bodies directly into the caller's buffer
connection  serves the requests of one connection in order
proxies     finds the client address behind load balancers
service     listens, limits connections and shuts down gracefully
passing     hands accepted connections to another process
relay       has another process answer small requests
client      sends outgoing requests, and keeps their connections
routes      connects the client directly or through a proxy
blocking    runs the client for callers that block
webhook     posts alerts and bucket notifications
"""
