package main

import (
	"iter"

	"google.golang.org/protobuf/encoding/protowire"
)

const (
	methodRange        = "/etcdserverpb.KV/Range"
	methodPut          = "/etcdserverpb.KV/Put"
	methodTxn          = "/etcdserverpb.KV/Txn"
	methodCompact      = "/etcdserverpb.KV/Compact"
	methodWatch        = "/etcdserverpb.Watch/Watch"
	methodLeaseGrant   = "/etcdserverpb.Lease/LeaseGrant"
	methodMemberAdd    = "/etcdserverpb.Cluster/MemberAdd"
	methodMemberList   = "/etcdserverpb.Cluster/MemberList"
	methodMemberRemove = "/etcdserverpb.Cluster/MemberRemove"
	methodStatus       = "/etcdserverpb.Maintenance/Status"
	methodSnapshot     = "/etcdserverpb.Maintenance/Snapshot"
	methodDefragment   = "/etcdserverpb.Maintenance/Defragment"
)

// Field numbers, from the files in proto/.
const (
	responseHeader, headerMember, headerRevision                   = 1, 2, 3
	kvKey, kvModRevision, kvVersion, kvValue                       = 1, 3, 4, 5
	rangeKey, rangeEnd, rangeLimit, rangeRevision, rangeKeysOnly   = 1, 2, 3, 4, 8
	rangeKVs, rangeMore, rangeCount                                = 2, 3, 4
	putKey, putValue, putLease, deleteKey                          = 1, 2, 3, 1
	txnCompare, txnSuccess, txnFailure, txnSucceeded, txnResponses = 1, 2, 3, 2, 3
	compareTarget, compareKey, compareModRevision                  = 2, 3, 6
	operationRange, operationPut, operationDelete                  = 1, 2, 3
	compactRevision, compactPhysical                               = 1, 2
	watchCreate, watchProgress                                     = 1, 3
	createKey, createEnd, createRevision, createPrevKV             = 1, 2, 3, 6
	watchCreated, watchCanceled, watchCompacted, watchReason       = 3, 4, 5, 6
	watchEvents, eventType, eventKV, eventPrevKV                   = 11, 1, 2, 3
	grantTTL, grantID                                              = 1, 2
	addPeerURL, addIsLearner, addedMember, listedMembers           = 1, 2, 2, 2
	memberID, memberIsLearner, removeID                            = 1, 5, 1
	statusLeader, statusAppliedIndex                               = 4, 7
	snapshotBlob                                                   = 3
)

const targetMod, typeDelete = 2, 1

// message is encoded protobuf. Absent fields read as zero, and nothing is copied.
type message []byte

type field struct {
	number  protowire.Number
	integer int64
	bytes   message
}

// next returns the first field and what follows it. The field's number is 0 if there is none, or if it is malformed.
func (m message) next() (field, message) {
	number, kind, n := protowire.ConsumeTag(m)
	if n < 0 {
		return field{}, m
	}
	f, rest := field{number: number}, m[n:]
	switch kind {
	case protowire.VarintType:
		var value uint64
		value, n = protowire.ConsumeVarint(rest)
		f.integer = int64(value)
	case protowire.BytesType:
		f.bytes, n = protowire.ConsumeBytes(rest)
	default:
		n = protowire.ConsumeFieldValue(number, kind, rest)
	}
	if n < 0 {
		return field{}, m
	}
	return f, rest[n:]
}

func (m message) isWellFormed() bool {
	f, rest := m.next()
	for f.number != 0 {
		f, rest = rest.next()
	}
	return len(rest) == 0
}

func (m message) find(number protowire.Number) field {
	f, rest := m.next()
	for f.number != 0 && f.number != number {
		f, rest = rest.next()
	}
	return f
}

func (m message) integer(number protowire.Number) int64 { return m.find(number).integer }
func (m message) bytes(number protowire.Number) message { return m.find(number).bytes }
func (m message) revision() int64                       { return m.bytes(responseHeader).integer(headerRevision) }

func (m message) repeated(number protowire.Number) iter.Seq[message] {
	return func(yield func(message) bool) {
		for f, rest := m.next(); f.number != 0; f, rest = rest.next() {
			if f.number == number && !yield(f.bytes) {
				return
			}
		}
	}
}

func (m message) withInteger(number protowire.Number, value int64) message {
	return protowire.AppendVarint(protowire.AppendTag(m, number, protowire.VarintType), uint64(value))
}

func (m message) withBytes(number protowire.Number, value []byte) message {
	return m.withHead(number, value, 0)
}

// withHead appends a field without its last tailBytes, so that a value need not be copied into each level of nesting.
func (m message) withHead(number protowire.Number, head []byte, tailBytes int) message {
	m = protowire.AppendTag(m, number, protowire.BytesType)
	return append(protowire.AppendVarint(m, uint64(len(head)+tailBytes)), head...)
}

// appendWrite appends a transaction that replaces the given revision of a key or else gets the key. The value must
// follow it. Without a value, the transaction deletes the key.
func appendWrite(m message, key []byte, modRevision, lease int64, valueBytes int) message {
	var inner, outer [2 * keyBytes]byte
	m = m.withBytes(txnCompare,
		message(inner[:0]).withInteger(compareTarget, targetMod).withBytes(compareKey, key).withInteger(compareModRevision, modRevision))
	m = m.withBytes(txnFailure, message(outer[:0]).withBytes(operationRange, message(inner[:0]).withBytes(rangeKey, key)))
	if valueBytes == 0 {
		return m.withBytes(txnSuccess, message(outer[:0]).withBytes(operationDelete, message(inner[:0]).withBytes(deleteKey, key)))
	}
	put := message(inner[:0]).withBytes(putKey, key).withInteger(putLease, lease).withHead(putValue, nil, valueBytes)
	return m.withHead(txnSuccess, message(outer[:0]).withHead(operationPut, put, valueBytes), valueBytes)
}
