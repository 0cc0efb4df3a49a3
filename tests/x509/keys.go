package main

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rsa"
	"crypto/sha256"
	"fmt"
	"io"
	"math/big"
	"math/rand/v2"
	"slices"
)

// Keys depend only on their names, and signatures use no randomness, so a seed always gives the same chain.
var keys = map[string]crypto.Signer{}

func cached(name string, create func(random io.Reader) crypto.Signer) crypto.Signer {
	if keys[name] == nil {
		keys[name] = create(rand.NewChaCha8(sha256.Sum256([]byte(name))))
	}
	return keys[name]
}

func read(random io.Reader, length int) []byte {
	data := make([]byte, length)
	must(random.Read(data))
	return data
}

func edKey(number int) crypto.Signer {
	return cached(fmt.Sprint("ed", number), func(random io.Reader) crypto.Signer {
		return ed25519.NewKeyFromSeed(read(random, ed25519.SeedSize))
	})
}

func ecKey(curve elliptic.Curve, number int) crypto.Signer {
	return cached(fmt.Sprint(curve.Params().Name, number), func(random io.Reader) crypto.Signer {
		scalar := read(random, (curve.Params().BitSize+7)/8)
		scalar[0] = 0
		return must(ecdsa.ParseRawPrivateKey(curve, scalar))
	})
}

// rsaKey has many small primes, which makes any size cheap to create and to sign with. Unlike the library, it signs with
// any size and exponent.
type rsaKey struct {
	rsa.PublicKey
	// For each prime: its private exponent, and its factor in the Chinese remainder theorem.
	primes, exponents, factors []*big.Int
}

func newRSAKey(size, exponent int) crypto.Signer {
	return cached(fmt.Sprint("rsa", size, exponent), func(random io.Reader) crypto.Signer {
		one := big.NewInt(1)
		key := &rsaKey{PublicKey: rsa.PublicKey{N: big.NewInt(1), E: exponent}}
		for key.N.BitLen() < size {
			length := 128
			if left := size - key.N.BitLen(); left < 2*length {
				length = left
			}
			// Just below a power of two, so that the lengths add up.
			prime := new(big.Int).Lsh(one, uint(length))
			prime.Sub(prime, new(big.Int).SetBytes(read(random, 12)))
			if !prime.ProbablyPrime(0) {
				continue
			}
			if private := new(big.Int).ModInverse(big.NewInt(int64(exponent)), new(big.Int).Sub(prime, one)); private != nil {
				key.primes, key.exponents = append(key.primes, prime), append(key.exponents, private)
				key.N.Mul(key.N, prime)
			}
		}
		for _, prime := range key.primes {
			others := new(big.Int).Div(key.N, prime)
			key.factors = append(key.factors, others.Mul(others, new(big.Int).ModInverse(others, prime)))
		}
		return key
	})
}

func (k *rsaKey) Public() crypto.PublicKey { return &k.PublicKey }

func (k *rsaKey) Sign(_ io.Reader, digest []byte, options crypto.SignerOpts) ([]byte, error) {
	var padded []byte
	hash := options.HashFunc()
	if pss, ok := options.(*rsa.PSSOptions); ok {
		salt := make([]byte, hash.Size())
		if pss.SaltLength > 0 {
			salt = make([]byte, pss.SaltLength)
		}
		padded = padPSS(k.N.BitLen()-1, hash, digest, salt)
	} else {
		info := sequence(sequence(oid(hashes[hash].own), null()), leaf(0x04, string(digest))).encode()
		padded = slices.Concat([]byte{1}, bytes.Repeat([]byte{0xff}, max(0, k.Size()-len(info)-3)), []byte{0}, info)
	}
	message, signature := new(big.Int).SetBytes(padded), new(big.Int)
	for at, prime := range k.primes {
		part := new(big.Int).Exp(message, k.exponents[at], prime)
		signature.Add(signature, part.Mul(part, k.factors[at]))
	}
	return signature.Mod(signature, k.N).FillBytes(make([]byte, k.Size())), nil
}

// padPSS follows RFC 8017, section 9.1.1.
func padPSS(size int, hash crypto.Hash, digest, salt []byte) []byte {
	length := (size + 7) / 8
	seed := sum(hash, make([]byte, 8), digest, salt)
	block := slices.Concat(make([]byte, max(0, length-len(salt)-len(seed)-2)), []byte{1}, salt)
	var mask []byte
	for counter := byte(0); len(mask) < len(block); counter++ {
		mask = append(mask, sum(hash, seed, []byte{0, 0, 0, counter})...)
	}
	for at := range block {
		block[at] ^= mask[at]
	}
	block[0] &= 0xff >> (8*length - size)
	return slices.Concat(block, seed, []byte{0xbc})
}

func sum(hash crypto.Hash, parts ...[]byte) []byte {
	state := hash.New()
	state.Write(slices.Concat(parts...))
	return state.Sum(nil)
}

// The identifiers of hash functions, and of signatures with them.
var hashes = map[crypto.Hash]struct{ own, rsa, ecdsa string }{
	crypto.MD5:    {"1.2.840.113549.2.5", "1.2.840.113549.1.1.4", "2.999"},
	crypto.SHA1:   {"1.3.14.3.2.26", "1.2.840.113549.1.1.5", "1.2.840.10045.4.1"},
	crypto.SHA224: {"2.16.840.1.101.3.4.2.4", "1.2.840.113549.1.1.14", "1.2.840.10045.4.3.1"},
	crypto.SHA256: {"2.16.840.1.101.3.4.2.1", "1.2.840.113549.1.1.11", "1.2.840.10045.4.3.2"},
	crypto.SHA384: {"2.16.840.1.101.3.4.2.2", "1.2.840.113549.1.1.12", "1.2.840.10045.4.3.3"},
	crypto.SHA512: {"2.16.840.1.101.3.4.2.3", "1.2.840.113549.1.1.13", "1.2.840.10045.4.3.4"},
}

var curves = map[string]string{"P-224": "1.3.132.0.33", "P-256": "1.2.840.10045.3.1.7", "P-384": "1.3.132.0.34", "P-521": "1.3.132.0.35"}

func publicKeyInfo(key crypto.Signer) *node {
	switch key := key.Public().(type) {
	case *rsa.PublicKey:
		numbers := bits(nil)
		numbers.children = []*node{sequence(integer(key.N), integer(big.NewInt(int64(key.E))))}
		return sequence(sequence(oid("1.2.840.113549.1.1.1"), null()), numbers)
	case *ecdsa.PublicKey:
		return sequence(sequence(oid("1.2.840.10045.2.1"), oid(curves[key.Params().Name])), bits(must(key.Bytes())))
	default:
		return sequence(sequence(oid("1.3.101.112")), bits(key.(ed25519.PublicKey)))
	}
}

// algorithm returns the identifier of a signature, and the options to make it. A salt of 0 selects PKCS #1.
func algorithm(key crypto.Signer, hash crypto.Hash, salt int) (*node, crypto.SignerOpts) {
	switch key.(type) {
	case ed25519.PrivateKey:
		return sequence(oid("1.3.101.112")), crypto.Hash(0)
	case *ecdsa.PrivateKey:
		return sequence(oid(hashes[hash].ecdsa)), hash
	}
	if salt == 0 {
		return sequence(oid(hashes[hash].rsa), null()), hash
	}
	parameters := sequence(
		wrap(0xa0, sequence(oid(hashes[hash].own), null())),
		wrap(0xa1, sequence(oid("1.2.840.113549.1.1.8"), sequence(oid(hashes[hash].own), null()))),
		wrap(0xa2, small(0x02, salt)))
	return sequence(oid("1.2.840.113549.1.1.10"), parameters), &rsa.PSSOptions{Hash: hash, SaltLength: salt}
}

func sign(key crypto.Signer, options crypto.SignerOpts, message []byte) []byte {
	if hash := options.HashFunc(); hash != 0 {
		message = sum(hash, message)
	}
	return must(key.Sign(nil, message, options))
}
