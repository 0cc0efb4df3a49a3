// Checks a file with the bbolt library: its structure, content and size, and that every row can be deleted.
// crates/storage/src/bbolt/tests/go_library.rs generates the files. Copies are written next to the file.
package main

import (
	"bytes"
	"encoding/binary"
	"flag"
	"hash/crc32"
	"log"
	"math/rand/v2"
	"os"
	"slices"

	bolt "go.etcd.io/bbolt"
)

const (
	pageBytes = 4096
	// etcd's settings for a defragmentation.
	etcdFill  = 0.9
	etcdBatch = 10000
)

type row struct{ bucket, key, value []byte }

func must(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func open(path string) *bolt.DB {
	db, err := bolt.Open(path, 0o600, &bolt.Options{
		PageSize: pageBytes, NoSync: true, NoGrowSync: true, NoFreelistSync: true,
		FreelistType: bolt.FreelistMapType, InitialMmapSize: 1 << 30,
	})
	must(err)
	return db
}

func discard(db *bolt.DB) {
	must(os.Remove(db.Path()))
	must(db.Close())
}

type content struct {
	buckets  [][]byte
	rows     []row
	checksum uint32
	size     int64
}

// read runs bbolt's consistency check and returns everything in the database.
func read(db *bolt.DB) (found content) {
	sum := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	take := func(data []byte) []byte {
		sum.Write(binary.BigEndian.AppendUint32(nil, uint32(len(data))))
		sum.Write(data)
		return bytes.Clone(data)
	}
	must(db.View(func(tx *bolt.Tx) error {
		for err := range tx.Check() {
			must(err)
		}
		found.size = tx.Size()
		return tx.ForEach(func(name []byte, bucket *bolt.Bucket) error {
			name = take(name)
			found.buckets = append(found.buckets, name)
			return bucket.ForEach(func(key, value []byte) error {
				found.rows = append(found.rows, row{name, take(key), take(value)})
				return nil
			})
		})
	}))
	found.checksum = sum.Sum32()
	return found
}

// rewrite has bbolt write the same content with etcd's settings.
func rewrite(path string, from content) content {
	db := open(path)
	defer discard(db)
	for at := 0; at == 0 || at < len(from.rows); at += etcdBatch {
		must(db.Update(func(tx *bolt.Tx) error {
			for _, name := range from.buckets {
				bucket, err := tx.CreateBucketIfNotExists(name)
				must(err)
				bucket.FillPercent = etcdFill
			}
			for _, row := range from.rows[at:min(at+etcdBatch, len(from.rows))] {
				must(tx.Bucket(row.bucket).Put(row.key, row.value))
			}
			return nil
		}))
	}
	return read(db)
}

// empty deletes the rows from a copy of the file. Transactions start small, because bbolt only merges a page with its
// sibling if a commit finds it underfilled but not empty.
func empty(path string, file []byte, rows []row, fill float64) {
	must(os.WriteFile(path, file, 0o600))
	db := open(path)
	defer discard(db)
	for done := 0; done < len(rows); {
		end := min(done+1+done/2, len(rows))
		must(db.Update(func(tx *bolt.Tx) error {
			for _, row := range rows[done:end] {
				bucket := tx.Bucket(row.bucket)
				bucket.FillPercent = fill
				if value := bucket.Get(row.key); value == nil || !bytes.Equal(value, row.value) {
					log.Panicf("key %.8x is missing or has another value", row.key)
				}
				must(bucket.Delete(row.key))
			}
			return nil
		}))
		if half := len(rows) / 2; end == len(rows) || done < half && half <= end {
			if left := len(read(db).rows); left != len(rows)-end {
				log.Panicf("%d rows are left, expected %d", left, len(rows)-end)
			}
		}
		done = end
	}
}

func main() {
	checksum := flag.Uint("checksum", 0, "expected CRC-32C of the content")
	estimate := flag.Int64("estimate", 0, "expected size when bbolt writes the content")
	seed := flag.Uint64("seed", 0, "seed of the random deletion order")
	flag.Parse()
	path, scratch := flag.Arg(0), flag.Arg(0)+".copy"
	file, err := os.ReadFile(path)
	must(err)
	db := open(path)
	ours := read(db)
	must(db.Close())

	theirs := rewrite(scratch, ours)
	if ours.checksum != uint32(*checksum) || ours.checksum != theirs.checksum {
		log.Fatalf("checksum %d, rewritten %d, expected %d", ours.checksum, theirs.checksum, *checksum)
	}
	if int64(len(file)) > theirs.size {
		log.Fatalf("the file has %d bytes, but bbolt needs only %d", len(file), theirs.size)
	}
	if off := *estimate - theirs.size; max(off, -off) > theirs.size/50+32*pageBytes {
		log.Fatalf("bbolt needs %d bytes, estimated %d", theirs.size, *estimate)
	}

	// The fill factor sets the threshold for merges. etcd uses either, depending on the rest of the transaction.
	random := rand.New(rand.NewPCG(*seed, uint64(len(ours.rows))))
	fill := func() float64 { return []float64{bolt.DefaultFillPercent, etcdFill}[random.IntN(2)] }
	rows := ours.rows
	empty(scratch, file, rows, fill())
	slices.Reverse(rows)
	empty(scratch, file, rows, fill())
	random.Shuffle(len(rows), func(a, b int) { rows[a], rows[b] = rows[b], rows[a] })
	empty(scratch, file, rows, fill())
}
