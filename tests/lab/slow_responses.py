"""Forward TCP connections to a local port, and deliver each response late: PORT TARGET_PORT SECONDS"""

import asyncio
import sys
from contextlib import suppress


async def forward(reader, writer, seconds):
    later = asyncio.get_running_loop().call_later
    with suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            later(seconds, writer.write, data)
    later(seconds, writer.close)


async def serve(port, target_port, seconds):
    async def connect(from_client, to_client):
        from_server, to_server = await asyncio.open_connection("127.0.0.1", target_port)
        await asyncio.gather(forward(from_client, to_server, 0), forward(from_server, to_client, seconds))

    server = await asyncio.start_server(connect, port=port)
    print("listening", flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(serve(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])))
