//! The NBD handshake as a state machine: consumes input bytes, and produces output bytes and events for its driver.
//!
//! Opening an export may block, so the state machine emits an event ([`Event::List`], [`Event::Open`]) and pauses until
//! the driver answers. A client waits for each option's reply before it sends the next, but may pipeline requests right
//! behind GO; those bytes stay in the input buffer.

mod meta_context;

use bytes::{Buf, BufMut, BytesMut};
use pflex_proto::ids::VolumeId;

pub use self::meta_context::MetaRequest;
use super::protocol_constants::{
    BASE_ALLOCATION, BASE_ALLOCATION_ID, FLAG_FIXED_NEWSTYLE, FLAG_NO_ZEROES, INIT_MAGIC, MAXIMUM_OPTION_LENGTH,
    MAXIMUM_PAYLOAD, MAXIMUM_SKIPPED_OPTION, MAXIMUM_STRING, Mode, OPTION_MAGIC, OPTION_REPLY_MAGIC,
    PREFERRED_BLOCK_SIZE, SINCE, SINCE_ID, Violation, info, option, rep, transmission_flags,
};
use crate::block::{ExportInfo, ExportSummary, OpenError};

/// The size of an NBD option's header: magic, option and length.
const OPTION_HEADER: usize = 16;

/// What the code that drives the NBD handshake must do next.
#[derive(Debug, PartialEq, Eq)]
pub enum Event {
    /// The NBD handshake needs more bytes from the client.
    NeedInput,
    /// Call [`Handshake::reply_list`] for each batch of exports, then [`Handshake::finish_list`].
    List,
    /// The client asks for metadata contexts: look up the export and call [`Handshake::reply_meta`].
    Meta(MetaRequest),
    /// The NBD client asks for an export: open it and call [`Handshake::reply_open`].
    Open(OpenRequest),
    /// Send the pending replies, upgrade the stream to TLS, and continue the NBD handshake.
    StartTls,
    /// The NBD handshake is over without an export: send the pending replies and close the connection.
    Close,
}

/// The TLS mode, from the specification's section "TLS versions". Its other modes allow downgrade attacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Tls {
    /// The NBD specification's NOTLS mode: STARTTLS is refused.
    #[default]
    Disabled,
    /// The NBD specification's FORCEDTLS mode: only STARTTLS and ABORT are accepted until TLS has started.
    Forced,
    /// The NBD connection has been upgraded to TLS by STARTTLS.
    Started,
}

/// An NBD client's INFO, GO or EXPORT_NAME request for an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenRequest {
    /// The export name that the NBD client asks for; empty means the default export.
    pub name: String,
    option: OpenOption,
    requests: Vec<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OpenOption {
    Info,
    Go,
    ExportName,
}

impl OpenRequest {
    /// Whether opening the export ends the NBD handshake and starts IO, as GO and EXPORT_NAME do but INFO does not.
    pub const fn enters_transmission(&self) -> bool {
        !matches!(self.option, OpenOption::Info)
    }
}

/// The options negotiated in the NBD handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NegotiatedOptions {
    /// The negotiated form of NBD requests and replies: simple, structured or extended.
    pub mode: Mode,
    /// Whether the NBD client selected `base:allocation`, so that BLOCK_STATUS reports holes and data.
    pub allocation: bool,
    /// The base snapshot, if BLOCK_STATUS reports the blocks changed since one (`pflex:since:`).
    pub since: Option<VolumeId>,
}

/// The state machine of one NBD connection's handshake.
#[derive(Debug)]
pub struct Handshake {
    tls: Tls,
    flags_seen: bool,
    no_zeroes: bool,
    mode: Mode,
    /// The last successful SET_META_CONTEXT, with the canonical name of its export.
    chosen: Option<MetaRequest>,
    allocation: bool,
    since: Option<VolumeId>,
    /// Remaining bytes of an oversized NBD handshake option, which are discarded.
    skipping: u32,
}

impl Handshake {
    /// Starts an NBD handshake and writes the server's greeting.
    pub fn begin(tls: Tls, output: &mut BytesMut) -> Self {
        output.put_u64(INIT_MAGIC);
        output.put_u64(OPTION_MAGIC);
        output.put_u16(FLAG_FIXED_NEWSTYLE | FLAG_NO_ZEROES);
        Self {
            tls,
            flags_seen: false,
            no_zeroes: false,
            mode: Mode::Simple,
            chosen: None,
            since: None,
            allocation: false,
            skipping: 0,
        }
    }

    /// Returns the options negotiated so far; final once an export is opened for transmission.
    pub const fn agreed(&self) -> NegotiatedOptions {
        NegotiatedOptions { mode: self.mode, allocation: self.allocation, since: self.since }
    }

    /// Processes input until the driver must act.
    ///
    /// # Errors
    /// If the client violates the protocol.
    pub fn advance(&mut self, input: &mut BytesMut, output: &mut BytesMut) -> Result<Event, Violation> {
        if !self.flags_seen {
            let Some(flags) = peek_u32(input, 0) else { return Ok(Event::NeedInput) };
            if flags & !u32::from(FLAG_FIXED_NEWSTYLE | FLAG_NO_ZEROES) != 0 {
                return Err(Violation::ClientFlags(flags));
            }
            input.advance(4);
            self.no_zeroes = flags & u32::from(FLAG_NO_ZEROES) != 0;
            self.flags_seen = true;
        }
        loop {
            let Some((kind, mut data)) = self.next_option(input, output)? else { return Ok(Event::NeedInput) };
            if kind == option::EXPORT_NAME && self.tls == Tls::Forced {
                return Err(Violation::TlsRequired);
            }
            match self.option(kind, &mut data, output) {
                Some(Event::StartTls) if !input.is_empty() => return Err(Violation::PlaintextBeforeTls),
                Some(event) => return Ok(event),
                None => {}
            }
        }
    }

    /// Handles one NBD option. Returns `None` if the reply is already written and the caller need not act.
    fn option(&mut self, kind: u32, data: &mut BytesMut, output: &mut BytesMut) -> Option<Event> {
        match kind {
            option::STARTTLS if data.is_empty() => return self.start_tls(output),
            option::STARTTLS | option::ABORT => {}
            other if self.tls == Tls::Forced => {
                refuse(output, other, rep::ERR_TLS_REQD, "this server requires TLS; send STARTTLS first");
                return None;
            }
            _any => {}
        }
        match kind {
            option::EXPORT_NAME => match string(data).filter(|_name| self.mode != Mode::Extended) {
                Some(name) => {
                    Some(Event::Open(OpenRequest { name, option: OpenOption::ExportName, requests: Vec::new() }))
                }
                // NBD has no error reply to EXPORT_NAME, so close the connection.
                None => Some(Event::Close),
            },
            // Any data sent with the NBD option ABORT must be ignored.
            option::ABORT => {
                reply(output, kind, rep::ACK, &[]);
                Some(Event::Close)
            }
            option::LIST if data.is_empty() => Some(Event::List),
            option::INFO | option::GO => match open_request(kind, data) {
                Some(request) => Some(Event::Open(request)),
                None => {
                    refuse(output, kind, rep::ERR_INVALID, "malformed request for an NBD export");
                    None
                }
            },
            option::STRUCTURED_REPLY if data.is_empty() && self.mode == Mode::Extended => {
                refuse(
                    output,
                    kind,
                    rep::ERR_EXT_HEADER_REQD,
                    "NBD option STRUCTURED_REPLY refused: extended headers are already negotiated",
                );
                None
            }
            option::STRUCTURED_REPLY | option::EXTENDED_HEADERS if data.is_empty() => {
                self.mode = if kind == option::EXTENDED_HEADERS { Mode::Extended } else { Mode::Structured };
                reply(output, kind, rep::ACK, &[]);
                None
            }
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT => {
                if kind == option::SET_META_CONTEXT {
                    // Even a failed NBD SET_META_CONTEXT clears the previously selected metadata contexts.
                    self.chosen = None;
                }
                // LIST_META_CONTEXT is allowed without structured replies: it is harmless, and other servers allow it.
                if self.mode == Mode::Simple && kind == option::SET_META_CONTEXT {
                    refuse(
                        output,
                        kind,
                        rep::ERR_INVALID,
                        "NBD option SET_META_CONTEXT refused: negotiate structured replies or extended headers first",
                    );
                    return None;
                }
                let request = meta_context::parse(kind, data);
                if request.is_none() {
                    refuse(output, kind, rep::ERR_INVALID, "malformed request for NBD metadata contexts");
                }
                request.map(Event::Meta)
            }
            option::LIST | option::STRUCTURED_REPLY | option::EXTENDED_HEADERS | option::STARTTLS => {
                refuse(output, kind, rep::ERR_INVALID, &format!("NBD option {kind} refused: it takes no data"));
                None
            }
            unknown => {
                refuse(output, unknown, rep::ERR_UNSUP, &format!("unknown NBD option {unknown}"));
                None
            }
        }
    }

    /// Handles STARTTLS. Discards the options negotiated in plaintext, which an attacker may have injected.
    fn start_tls(&mut self, output: &mut BytesMut) -> Option<Event> {
        match self.tls {
            Tls::Disabled => refuse(
                output,
                option::STARTTLS,
                rep::ERR_UNSUP,
                "TLS is not configured for NBD; set `nbd_tls` in the SDC's configuration",
            ),
            Tls::Started => {
                refuse(output, option::STARTTLS, rep::ERR_INVALID, "TLS is already active on this NBD connection")
            }
            Tls::Forced => {
                reply(output, option::STARTTLS, rep::ACK, &[]);
                self.tls = Tls::Started;
                self.mode = Mode::Simple;
                self.chosen = None;
                return Some(Event::StartTls);
            }
        }
        None
    }

    /// Takes one complete NBD handshake option off the input, or returns `None` if more input is needed.
    fn next_option(
        &mut self,
        input: &mut BytesMut,
        output: &mut BytesMut,
    ) -> Result<Option<(u32, BytesMut)>, Violation> {
        let skipped = (self.skipping as usize).min(input.len());
        input.advance(skipped);
        self.skipping -= skipped as u32;
        if let Some(magic) = input.get(..8) {
            let magic = u64::from_be_bytes(magic.try_into().expect("8 bytes"));
            if magic != OPTION_MAGIC {
                return Err(Violation::OptionMagic(magic));
            }
        }
        let (Some(option), Some(length)) = (peek_u32(input, 8), peek_u32(input, 12)) else { return Ok(None) };
        if length > MAXIMUM_OPTION_LENGTH {
            refuse(output, option, rep::ERR_TOO_BIG, &format!("NBD option {option} refused: it is too long"));
            if length > MAXIMUM_SKIPPED_OPTION || option == option::EXPORT_NAME {
                return Err(Violation::OptionLength { option, length });
            }
            input.advance(OPTION_HEADER);
            self.skipping = length;
            return self.next_option(input, output);
        }
        if input.len() < OPTION_HEADER + length as usize {
            return Ok(None);
        }
        input.advance(OPTION_HEADER);
        Ok(Some((option, input.split_to(length as usize))))
    }

    /// Answers an NBD client's metadata context option ([`Event::Meta`]), given the result of looking up the export.
    pub fn reply_meta(
        &mut self,
        request: &MetaRequest,
        outcome: Result<&ExportInfo, &OpenError>,
        output: &mut BytesMut,
    ) {
        let kind = if request.is_set { option::SET_META_CONTEXT } else { option::LIST_META_CONTEXT };
        let export = match outcome {
            Ok(export) => export,
            Err(error) => return refuse_open(output, kind, error),
        };
        let allocation = request.matches_allocation.then(|| (BASE_ALLOCATION_ID, BASE_ALLOCATION.to_owned()));
        let since = request.base.and(request.since.as_ref()).map(|snapshot| (SINCE_ID, format!("{SINCE}{snapshot}")));
        for (id, name) in allocation.into_iter().chain(since) {
            let id = if request.is_set { id } else { 0 };
            reply(output, kind, rep::META_CONTEXT, &[&id.to_be_bytes(), name.as_bytes()].concat());
        }
        if request.is_set {
            self.chosen = Some(MetaRequest { name: export.name.clone(), ..request.clone() });
        }
        reply(output, kind, rep::ACK, &[]);
    }

    /// Adds exports to the answer to an NBD client's LIST option ([`Event::List`]).
    pub fn reply_list(&self, exports: &[ExportSummary], output: &mut BytesMut) {
        for export in exports {
            let mut data = BytesMut::with_capacity(4 + export.name.len() + export.description.len());
            data.put_u32(export.name.len() as u32);
            data.put_slice(export.name.as_bytes());
            data.put_slice(export.description.as_bytes());
            reply(output, option::LIST, rep::SERVER, &data);
        }
    }

    /// Ends the answer to an NBD client's LIST option ([`Event::List`]).
    pub fn finish_list(&self, output: &mut BytesMut) {
        reply(output, option::LIST, rep::ACK, &[]);
    }

    /// Answers [`Event::Open`]. The handshake is complete once a request that [enters
    /// transmission](OpenRequest::enters_transmission) succeeds.
    ///
    /// # Errors
    /// If the export of an EXPORT_NAME request cannot be opened: the connection must be closed.
    pub fn reply_open(
        &mut self,
        request: &OpenRequest,
        outcome: Result<&ExportInfo, &OpenError>,
        output: &mut BytesMut,
    ) -> Result<(), Violation> {
        let chosen = self.chosen.as_ref().filter(|chosen| outcome.is_ok_and(|export| chosen.name == export.name));
        (self.allocation, self.since) = chosen.map_or((false, None), |chosen| (chosen.matches_allocation, chosen.base));
        let kind = match request.option {
            OpenOption::ExportName => return self.reply_export_name(outcome.ok(), output),
            OpenOption::Info => option::INFO,
            OpenOption::Go => option::GO,
        };
        match outcome {
            Ok(export) => {
                self.write_info(kind, export, &request.requests, output);
                reply(output, kind, rep::ACK, &[]);
            }
            Err(error) => refuse_open(output, kind, error),
        }
        Ok(())
    }

    fn reply_export_name(&mut self, export: Option<&ExportInfo>, output: &mut BytesMut) -> Result<(), Violation> {
        let export = export.ok_or(Violation::ExportName)?;
        output.put_u64(export.size.0);
        output.put_u16(transmission_flags(export, self.mode));
        if !self.no_zeroes {
            output.put_bytes(0, 124);
        }
        Ok(())
    }

    /// Writes the INFO replies: always EXPORT and BLOCK_SIZE, and NAME and DESCRIPTION if requested.
    fn write_info(&self, kind: u32, export: &ExportInfo, requests: &[u16], output: &mut BytesMut) {
        let mut data = BytesMut::new();
        data.put_u16(info::EXPORT);
        data.put_u64(export.size.0);
        data.put_u16(transmission_flags(export, self.mode));
        reply(output, kind, rep::INFO, &data);

        data.clear();
        data.put_u16(info::BLOCK_SIZE);
        data.put_u32(export.minimum_block);
        data.put_u32(PREFERRED_BLOCK_SIZE);
        data.put_u32(MAXIMUM_PAYLOAD);
        reply(output, kind, rep::INFO, &data);

        for (what, text) in [(info::NAME, &export.name), (info::DESCRIPTION, &export.description)] {
            if requests.contains(&what) {
                data.clear();
                data.put_u16(what);
                data.put_slice(text.as_bytes());
                reply(output, kind, rep::INFO, &data);
            }
        }
    }
}

/// Parses the data of INFO and GO: a length-prefixed name, then a count and that many info requests, and nothing more.
fn open_request(kind: u32, data: &mut BytesMut) -> Option<OpenRequest> {
    let length = data.try_get_u32().ok()? as usize;
    if length > data.len() {
        return None;
    }
    let name = string(&data.split_to(length))?;
    let count = usize::from(data.try_get_u16().ok()?);
    if data.len() != 2 * count {
        return None;
    }
    let requests = (0..count).map(|_| data.get_u16()).collect();
    Some(OpenRequest { name, option: if kind == option::GO { OpenOption::Go } else { OpenOption::Info }, requests })
}

/// Parses a string as the specification defines it: UTF-8 without NUL, at most 4,096 bytes.
fn string(data: &[u8]) -> Option<String> {
    let text = std::str::from_utf8(data).ok()?;
    (text.len() <= MAXIMUM_STRING && !text.contains('\0')).then(|| text.to_owned())
}

fn reply(output: &mut BytesMut, option: u32, kind: u32, data: &[u8]) {
    output.put_u64(OPTION_REPLY_MAGIC);
    output.put_u32(option);
    output.put_u32(kind);
    output.put_u32(data.len() as u32);
    output.put_slice(data);
}

/// Writes an error reply to an NBD handshake option, with a human-readable message.
fn refuse(output: &mut BytesMut, option: u32, error: u32, why: &str) {
    let mut end = why.len().min(MAXIMUM_STRING);
    while !why.is_char_boundary(end) {
        end -= 1;
    }
    reply(output, option, error, &why.as_bytes()[..end]);
}

fn refuse_open(output: &mut BytesMut, option: u32, error: &OpenError) {
    let code = match error {
        OpenError::Unknown { .. } | OpenError::Unconfirmed { .. } | OpenError::NoSnapshot { .. } => rep::ERR_UNKNOWN,
        OpenError::Refused { .. } => rep::ERR_POLICY,
        OpenError::ShuttingDown => rep::ERR_SHUTDOWN,
    };
    refuse(output, option, code, &error.to_string());
}

fn peek_u32(input: &BytesMut, at: usize) -> Option<u32> {
    input.get(at..at + 4).map(|bytes| u32::from_be_bytes(bytes.try_into().expect("4 bytes")))
}

#[cfg(test)]
mod tests;
