package main

import (
	"crypto/x509"
	"math/big"
	"slices"
)

// node is a DER element that can be made invalid. Its contents are data, followed by the children.
type node struct {
	tag      byte
	data     []byte
	children []*node
	// Encodes the length with a needless byte.
	padded bool
}

func (n *node) contents() []byte {
	contents := slices.Clone(n.data)
	for _, child := range n.children {
		contents = append(contents, child.encode()...)
	}
	return contents
}

func (n *node) encode() []byte {
	contents := n.contents()
	if len(contents) < 0x80 && !n.padded {
		return slices.Concat([]byte{n.tag, byte(len(contents))}, contents)
	}
	length := big.NewInt(int64(len(contents))).Bytes()
	if n.padded && (len(contents) >= 0x80 || len(contents) == 0) {
		length = slices.Insert(length, 0, 0)
	}
	return slices.Concat([]byte{n.tag, 0x80 | byte(len(length))}, length, contents)
}

// all returns the node and its descendants.
func (n *node) all() []*node {
	found := []*node{n}
	for _, child := range n.children {
		found = append(found, child.all()...)
	}
	return found
}

// wrap leaves out children that are nil.
func wrap(tag byte, children ...*node) *node {
	return &node{tag: tag, children: slices.DeleteFunc(slices.Clone(children), func(n *node) bool { return n == nil })}
}

func leaf(tag byte, data string) *node { return &node{tag: tag, data: []byte(data)} }
func sequence(children ...*node) *node { return wrap(0x30, children...) }
func null() *node                      { return leaf(0x05, "") }
func yes() *node                       { return leaf(0x01, "\xff") }
func bits(data []byte) *node           { return leaf(0x03, "\x00"+string(data)) }

// small encodes a number from -128 to 127.
func small(tag byte, value int) *node { return &node{tag: tag, data: []byte{byte(value)}} }

func integer(value *big.Int) *node {
	return &node{tag: 0x02, data: value.FillBytes(make([]byte, value.BitLen()/8+1))}
}

func oid(text string) *node {
	return &node{tag: 0x06, data: must(must(x509.ParseOID(text)).MarshalBinary())}
}

// mutate changes one element below the root.
func (s *scenario) mutate(root *node) {
	type place struct {
		parent *node
		at     int
	}
	var places []place
	for _, parent := range root.all() {
		for at := range parent.children {
			places = append(places, place{parent, at})
		}
	}
	if len(places) == 0 {
		return
	}
	chosen := places[s.IntN(len(places))]
	parent, at := chosen.parent, chosen.at
	n := parent.children[at]
	extra := pick(s, null(), yes(), small(0x02, 1), sequence(), oid("2.999"), leaf(0x86, "x"), wrap(0xa0), leaf(0x1f, "x"))
	edge := pick[byte](s, 0, 1, 0x7f, 0x80, 0xff, '.', '0', '%', '@', ':', '\\', ' ')
	position := s.IntN(len(n.data) + 1)
	overwrite := func(change func(byte) byte) {
		if position < len(n.data) {
			n.data[position] = change(n.data[position])
		}
	}
	pick(s,
		func() { n.tag ^= 1 << s.IntN(8) },
		func() { n.tag = byte(s.IntN(0x20)) },
		func() { n.padded = true },
		func() { n.data, n.children = nil, nil },
		func() { n.data = n.data[:position] },
		func() { n.data = slices.Insert(n.data, position, edge) },
		func() { n.data = slices.Insert(n.data, 0, edge) },
		func() { overwrite(func(byte) byte { return edge }) },
		func() { overwrite(func(old byte) byte { return old ^ 1<<s.IntN(8) }) },
		func() { n.children = append(n.children, extra) },
		func() { parent.children = append(parent.children, extra) },
		func() { parent.children = append(parent.children, &node{tag: n.tag, padded: true}) },
		func() { parent.children[at] = extra },
		func() { parent.children = slices.Delete(parent.children, at, at+1) },
		func() { parent.children = slices.Insert(parent.children, at, n) },
		func() { parent.children[0], parent.children[at] = n, parent.children[0] },
	)()
}

// shiftLeft gives a bit string one unused bit, which Go undoes if the highest bit was zero.
func shiftLeft(n *node) {
	value := n.contents()[1:]
	shifted := new(big.Int).Lsh(new(big.Int).SetBytes(value), 1).FillBytes(make([]byte, len(value)+1))
	shifted[0] = 1
	n.data, n.children = shifted, nil
}
