"""Single records on an encrypted channel."""

from p2pfl.crypto.aead import Buffer
from p2pfl.link.encrypted.channel import SecureChannel


def seal(channel: SecureChannel, *parts: Buffer) -> bytearray:
    return channel.seal_message([parts])


def unseal(channel: SecureChannel, record: Buffer) -> memoryview:
    [plain] = channel.open_message(record)
    return plain
