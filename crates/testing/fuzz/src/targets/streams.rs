//! Protocols that are read from connections: however their bytes arrive, the same is read.

use std::fmt::Display;

use bytes::BytesMut;
use host::system::dbus::Message;
use streaming::{spdy, websocket};
use tokio_util::codec::Decoder;

/// Decodes `input` in chunks of `size`; `describe` writes each decoded item.
fn read<D>(mut frames: D, input: &[u8], size: usize, describe: fn(D::Item, &mut Vec<u8>)) -> (Vec<u8>, String)
where
    D: Decoder<Error: Display>,
{
    let mut source = BytesMut::new();
    let mut output = Vec::new();
    for piece in input.chunks(size) {
        source.extend_from_slice(piece);
        loop {
            match frames.decode(&mut source) {
                Ok(Some(item)) => describe(item, &mut output),
                Ok(None) => break,
                Err(error) => return (output, error.to_string()),
            }
        }
    }
    (output, String::new())
}

/// WebSocket frames from clients.
pub fn websocket_frames(input: &[u8]) -> String {
    let describe = |item, output: &mut Vec<u8>| match item {
        websocket::Received::Part { first, bytes } => {
            assert!(!bytes.is_empty(), "a part has bytes");
            output.extend(first.then_some(b'|'));
            output.extend_from_slice(&bytes);
        }
        other => output.extend_from_slice(format!("{other:?}").as_bytes()),
    };
    let whole = read(websocket::Frames::default(), input, input.len().max(1), describe);
    assert_eq!(whole, read(websocket::Frames::default(), input, 1, describe));
    format!("{} {}", whole.0.len(), whole.1)
}

/// SPDY frames from kubelets.
pub fn spdy_frames(input: &[u8]) -> String {
    let describe = |item, output: &mut Vec<u8>| match item {
        spdy::Frame::Data { bytes, last, .. } => {
            assert!(last || !bytes.is_empty(), "something is said");
            output.extend_from_slice(&bytes);
            output.extend(last.then_some(b'.'));
        }
        other => output.extend_from_slice(format!("{other:?}").as_bytes()),
    };
    let whole = read(spdy::Frames::default(), input, input.len().max(1), describe);
    assert_eq!(whole, read(spdy::Frames::default(), input, 1, describe));
    format!("{} {}", whole.0.len(), whole.1)
}

/// SPDY frames from clients to the runtime's streaming server, with their compressed headers.
pub fn spdy_requests(input: &[u8]) -> String {
    let describe = |item, output: &mut Vec<u8>| match item {
        spdy::Frame::Data { bytes, .. } => output.extend_from_slice(&bytes),
        other => output.extend_from_slice(format!("{other:?}").as_bytes()),
    };
    let whole = read(spdy::Frames::of_client(), input, input.len().max(1), describe);
    assert_eq!(whole, read(spdy::Frames::of_client(), input, 1, describe));
    let mut frames = spdy::Frames::of_client();
    let mut decoder = stream_server::headers::HeaderDecoder::default();
    let mut source = BytesMut::from(input);
    let mut last_opened = None;
    while let Ok(Some(frame)) = frames.decode(&mut source) {
        if let spdy::Frame::Open { headers, .. } = frame {
            match decoder.decode(&headers) {
                Ok(headers) => last_opened = Some(headers),
                Err(error) => return error.to_string(),
            }
        }
    }
    format!("{last_opened:?} {}", whole.1)
}

/// WebSocket messages to the runtime's streaming server, separated by `|`, in the binary and the base64 protocol.
pub fn websocket_channels(input: &[u8]) -> String {
    let count_events = |is_base64| {
        let mut decoder = stream_server::ChannelDecoder::new(is_base64);
        let mut events = 0;
        for message in input.split(|byte| *byte == b'|') {
            for (position, part) in message.chunks(7).enumerate() {
                events += usize::from(decoder.decode(position == 0, part.into())?.is_some());
            }
        }
        Ok::<_, streaming::FrameError>(events)
    };
    format!("{:?} {:?}", count_events(false), count_events(true))
}

/// HTTP/2 frames from node plugins to a gRPC server, after the connection preface.
pub fn grpc_authorities(input: &[u8]) -> String {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let describe = |frame: bytes::Bytes, output: &mut Vec<u8>| output.extend_from_slice(&frame);
    let input = [PREFACE, input].concat();
    let whole = read(grpc::Frames::default(), &input, input.len(), describe);
    assert_eq!(whole, read(grpc::Frames::default(), &input, 1, describe));
    assert!(whole.0.len() <= input.len(), "what is new is short");
    let again = read(grpc::Frames::default(), &whole.0, input.len(), describe);
    assert_eq!(again.0, whole.0, "what is understood stays as it is");
    format!("{} {} {}", whole.0.len(), input.starts_with(&whole.0), whole.1)
}

/// Messages from the system bus.
pub fn dbus_messages(input: &[u8]) -> String {
    match Message::decode_first(input) {
        Ok(None) => "not whole".to_owned(),
        Err(error) => error.to_string(),
        Ok(Some((message, size))) => {
            assert!((1..=input.len()).contains(&size));
            let written = message.encode();
            let (read, _) = Message::decode_first(&written).expect("ours").expect("whole");
            assert_eq!((read.kind, read.serial), (message.kind, message.serial));
            assert_eq!((read.fields, &read.body), (message.fields, &message.body));
            format!("{:?} {:?}", message.kind, message.body)
        }
    }
}

/// A file of `skiff history`, which may be torn or damaged.
pub fn history_files(input: &[u8]) -> String {
    let content = history::record::parse(input);
    assert!(content.records.iter().map(|record| 32 + record.key.len()).sum::<usize>() <= input.len());
    format!("{} records, damaged: {}", content.records.len(), content.is_damaged)
}
