//! Accepts the invalid `:authority` that older versions of etcd's Go client send.
//!
//! Version 3.4 sends `http://host:port` in Maintenance calls such as `etcdctl endpoint status`. Version 3.5.0 sends
//! `#initially=[…]` in every call. Some versions send the path of a Unix socket.
//! `h2` resets such a stream before a handler sees it, and has no option to allow it.
//!
//! This filter changes one byte of the header block, which renames the field to `user-agent`. Both names have ten
//! bytes, so the HPACK tables of client and server evict the same entries. A valid authority is never changed. If the
//! first request of a connection has one, the filter stops looking at that connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use hyper::rt::{Read, ReadBuf, ReadBufCursor, Write};

const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS_FRAME: u8 = 0x1;
/// With these flags, the header block does not fill the frame. The Go client does not set them.
const PADDED_OR_PRIORITY: u8 = 0x08 | 0x20;
/// HTTP/2's default for the largest frame. It bounds what the filter holds back.
const PAYLOAD_BYTES_MAX: usize = 16 * 1024;
const READ_BYTES: usize = 8 * 1024;

/// The first byte of a literal field that is added to the HPACK table, with a name from the static table (RFC 7541
/// §6.2.1).
const AUTHORITY_FIELD: u8 = 0x40 | 1;
const USER_AGENT_FIELD: u8 = 0x40 | 58;

/// How the invalid values begin, as text and in HPACK's Huffman code.
const PLAIN_PREFIXES: [&[u8]; 5] = [b"http:/", b"https:/", b"#i", b"/", b"%"];
const HUFFMAN_PREFIXES: [&[u8]; 3] = [b"\x9d\x29\xae\xe3\x0c", b"\x9d\x29\xad\x17\x18", b"\xff\xa3"];
/// `/` and `%`, with which the path of a socket begins, have Huffman codes of six bits.
const HUFFMAN_PATH_STARTS: [u8; 2] = [0x18, 0x15];

/// The server's side of an HTTP/2 connection, from its preface on.
pub(super) struct AuthorityFilter<S> {
    stream: S,
    /// Read from the stream and not yet passed on.
    buffer: BytesMut,
    /// How many more bytes can be passed on before the next frame begins.
    cleared: usize,
    mode: Mode,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    BeforeFirstRequest,
    /// Checks every request: the client resends the invalid `:authority` whenever its HPACK table has evicted it.
    Renaming,
    PassThrough,
}

impl<S> AuthorityFilter<S> {
    pub(super) fn new(stream: S) -> Self {
        Self { stream, buffer: BytesMut::new(), cleared: PREFACE_BYTES, mode: Mode::BeforeFirstRequest }
    }

    /// Handles the frame at the start of the buffer, and returns its size. Returns `None` if that needs more bytes.
    fn clear_frame(&mut self) -> Option<usize> {
        let &[high, middle, low, kind, flags, ..] = self.buffer.first_chunk::<FRAME_HEADER_BYTES>()?;
        let payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
        let frame_bytes = FRAME_HEADER_BYTES + payload_bytes;
        if kind == HEADERS_FRAME {
            let is_renamed = flags & PADDED_OR_PRIORITY == 0
                && payload_bytes <= PAYLOAD_BYTES_MAX
                && rename_invalid_authority(self.buffer.get_mut(FRAME_HEADER_BYTES..frame_bytes)?);
            if self.mode == Mode::BeforeFirstRequest {
                self.mode = if is_renamed { Mode::Renaming } else { Mode::PassThrough };
            }
        }
        Some(frame_bytes)
    }
}

fn rename_invalid_authority(block: &mut [u8]) -> bool {
    find_invalid_authority(block).map(|offset| block[offset] = USER_AGENT_FIELD).is_some()
}

/// The offset of an invalid `:authority` field in a header block. `None` also for a malformed block, which `h2`
/// rejects.
fn find_invalid_authority(block: &[u8]) -> Option<usize> {
    let mut rest = block;
    loop {
        let offset = block.len() - rest.len();
        let first = *rest.first()?;
        let (index_bits, is_literal) = match first {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let index = read_integer(&mut rest, index_bits)?;
        if is_literal {
            if index == 0 {
                read_string(&mut rest)?;
            }
            let (value, is_huffman) = read_string(&mut rest)?;
            if first == AUTHORITY_FIELD {
                let prefixes: &[&[u8]] = if is_huffman { &HUFFMAN_PREFIXES } else { &PLAIN_PREFIXES };
                let is_path = is_huffman && HUFFMAN_PATH_STARTS.contains(&(value.first()? >> 2));
                return (is_path || prefixes.iter().any(|prefix| value.starts_with(prefix))).then_some(offset);
            }
        }
    }
}

/// RFC 7541 §5.1, up to 28 bits.
fn read_integer(rest: &mut &[u8], prefix_bits: u32) -> Option<usize> {
    let mask = (1 << prefix_bits) - 1;
    let mut value = usize::from(rest.try_get_u8().ok()?) & mask;
    if value < mask {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = rest.try_get_u8().ok()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// RFC 7541 §5.2. Returns the bytes as they were sent, and whether they are in Huffman code.
fn read_string<'a>(rest: &mut &'a [u8]) -> Option<(&'a [u8], bool)> {
    let is_huffman = *rest.first()? >= 0x80;
    let length = read_integer(rest, 7)?;
    Some((rest.split_off(..length)?, is_huffman))
}

impl<S: Read + Unpin> Read for AuthorityFilter<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, mut output: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            if this.mode == Mode::PassThrough {
                if this.buffer.is_empty() {
                    this.buffer = BytesMut::new();
                    return Pin::new(&mut this.stream).poll_read(cx, output);
                }
                this.cleared = this.buffer.len();
            } else if this.cleared == 0 {
                this.cleared = this.clear_frame().unwrap_or(0);
            }
            let available = this.cleared.min(this.buffer.len());
            if available > 0 {
                let fits = available.min(output.remaining());
                output.put_slice(&this.buffer[..fits]);
                this.buffer.advance(fits);
                this.cleared -= fits;
                return Poll::Ready(Ok(()));
            }
            ready!(this.poll_fill(cx))?;
        }
    }
}

impl<S: Read + Unpin> AuthorityFilter<S> {
    /// Not inlined, so that reads in pass-through mode do not reserve stack space for this function's buffer.
    #[inline(never)]
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut bytes = [0; READ_BYTES];
        let mut read = ReadBuf::new(&mut bytes);
        ready!(Pin::new(&mut self.stream).poll_read(cx, read.unfilled()))?;
        if read.filled().is_empty() {
            self.mode = Mode::PassThrough;
        }
        self.buffer.extend_from_slice(read.filled());
        Poll::Ready(Ok(()))
    }
}

impl<S: Write + Unpin> Write for AuthorityFilter<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
