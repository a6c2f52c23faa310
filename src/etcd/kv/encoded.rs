//! Counts the parts of a transaction before it is decoded.
//!
//! An empty operation takes two bytes in a request, and over a hundred in memory. So the limit on the size of a request
//! alone would allow gigabytes.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::types::limits::TXN_OPERATIONS_CEILING;

/// The comparisons, and the operations of both branches, of the largest valid transaction.
const PARTS_MAX: usize = 3 * TXN_OPERATIONS_CEILING;

/// prost refuses messages that are nested more deeply.
const DEPTH_MAX: usize = 100;

#[derive(Clone, Copy)]
enum MessageType {
    Txn,
    Operation,
}

/// Whether an encoded `TxnRequest` has more parts than any setting allows.
pub(super) fn has_too_many_parts(request: &[u8]) -> bool {
    let mut parts = 0;
    if request.len() > 2 * PARTS_MAX {
        // The decoder stops at the same malformed field, and reports it.
        let _ = count(request, MessageType::Txn, 0, &mut parts);
    }
    parts > PARTS_MAX
}

fn count(mut bytes: &[u8], message: MessageType, depth: usize, parts: &mut usize) -> Option<()> {
    while !bytes.is_empty() && *parts <= PARTS_MAX && depth <= DEPTH_MAX {
        let (tag, wire_type) = decode_key(&mut bytes).ok()?;
        if wire_type != WireType::LengthDelimited {
            skip_field(wire_type, tag, &mut bytes, DecodeContext::default()).ok()?;
            continue;
        }
        let len = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
        let (field, rest) = bytes.split_at_checked(len)?;
        bytes = rest;
        // The fields are `compare`, then `success` and `failure`, then `request_txn`.
        match (message, tag) {
            (MessageType::Txn, 1) => *parts += 1,
            (MessageType::Txn, 2 | 3) => {
                *parts += 1;
                count(field, MessageType::Operation, depth + 1, parts)?;
            }
            (MessageType::Operation, 4) => count(field, MessageType::Txn, depth + 1, parts)?,
            _ => {}
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::etcd_proto::etcdserverpb::request_op::Request;
    use crate::etcd_proto::etcdserverpb::{RequestOp, TxnRequest};

    #[test]
    fn the_operations_of_nested_transactions_are_counted() {
        let with_parts = |parts: usize| {
            let inner = TxnRequest { failure: vec![RequestOp::default(); parts - 1], ..TxnRequest::default() };
            let success = vec![RequestOp { request: Some(Request::RequestTxn(inner)) }];
            TxnRequest { success, ..TxnRequest::default() }.encode_to_vec()
        };
        assert!(!has_too_many_parts(&with_parts(PARTS_MAX)));
        assert!(has_too_many_parts(&with_parts(PARTS_MAX + 1)));
    }
}
