package page

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"os"
	"reflect"
	"strings"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func samplePage() *Page {
	return &Page{
		Range: storage.RangeID{Topic: storage.TopicUID{1, 2, 3}, Timeline: 0xabc, Seq: 5},
		Entries: []Entry{
			{
				Seq: 7, Attempt: 2, Base: 100, End: 130, DataBytes: 4000, ObjectBytes: 4100, Digest: 0xfeed,
				CreateTime: 10, SealTime: 20, ObjectTime: 25, ReplicaVersion: 4, SealReason: 1, Quorum: 2,
				ReplicationFactor: 3,
			},
			{Seq: 8, Base: 130, End: 130, CreateTime: 20, SealTime: 30, SealReason: 3, Quorum: 2, ReplicationFactor: 3},
			{Seq: 10, Attempt: 1, Base: 130, End: 131, DataBytes: 300, ObjectBytes: 380, Digest: 1, SealTime: 40},
		},
	}
}

func encodeSample(t testing.TB) ([]byte, Ref) {
	t.Helper()
	file, ref, err := samplePage().Encode()
	if err != nil {
		t.Fatal(err)
	}
	return file, ref
}

func TestFormatIsFrozen(t *testing.T) {
	file, ref := encodeSample(t)
	text, _ := os.ReadFile("testdata/page-v1.hex")
	if got := hex.EncodeToString(file); got != strings.Join(strings.Fields(string(text)), "") {
		t.Fatalf("the encoding differs from the fixture: %s", got)
	}
	if p, err := Decode(file, ref); err != nil || !reflect.DeepEqual(p, samplePage()) {
		t.Fatalf("decoded %+v, %v", p, err)
	}
}

func TestDecodeDetectsEveryBitFlipAndTruncation(t *testing.T) {
	file, ref := encodeSample(t)
	for i := range 8 * len(file) {
		bad := bytes.Clone(file)
		bad[i/8] ^= 1 << (i % 8)
		for _, b := range [][]byte{bad, file[:i/8]} {
			if _, err := Decode(b, ref); !errors.Is(err, storage.ErrCorrupt) {
				t.Fatalf("bit %d, %d bytes: %v", i, len(b), err)
			}
		}
	}
}

func TestNewerFormatIsRefused(t *testing.T) {
	file, ref := encodeSample(t)
	file[8]++
	ref.Hash = sha256.Sum256(file)
	if _, err := Decode(file, ref); !errors.Is(err, storage.ErrNewerFormat) {
		t.Fatal(err)
	}
}

func TestParseKeyAcceptsOnlyCanonicalKeys(t *testing.T) {
	c, r := storage.ClusterID{9}, samplePage().Range
	_, ref := encodeSample(t)
	key := ref.Key(c, r)
	if gotRange, got, err := ParseKey(c, key); err != nil || gotRange != r || got != ref {
		t.Fatalf("%s: got %v, %v, %v; want %v, %v", key, gotRange, got, err, r, ref)
	}
	for _, bad := range []string{
		"", key + ".tmp", key[1:], strings.Replace(key, "0000000007", "7", 1), strings.Replace(key, ".page", "00.page", 1),
		ref.Key(storage.ClusterID{8}, r), Ref{First: 2, Last: 1}.Key(c, r),
	} {
		if _, _, err := ParseKey(c, bad); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("%q: got %v, want ErrInvalid", bad, err)
		}
	}
}

func FuzzDecode(f *testing.F) {
	file, ref := encodeSample(f)
	f.Add(file, ref.First, ref.Last)
	f.Fuzz(func(t *testing.T, file []byte, first, last uint32) {
		ref := Ref{First: first, Last: last, Hash: sha256.Sum256(file)}
		p, err := Decode(file, ref)
		if err != nil {
			if !errors.Is(err, storage.ErrCorrupt) && !errors.Is(err, storage.ErrNewerFormat) {
				t.Fatal(err)
			}
			return
		}
		if again, same, err := p.Encode(); err != nil || same != ref || !bytes.Equal(again, file) {
			t.Fatalf("the page encodes differently: %v", err)
		}
	})
}
