package tiering

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestClaimDetectsBitFlips(t *testing.T) {
	c := Claim{Epoch: 12, Token: [16]byte{1, 2, 0xff}}
	b := c.Encode()
	if got, err := ParseClaim(b); err != nil || got != c {
		t.Fatalf("%+v reads back as %+v: %v", c, got, err)
	}
	for i := range 8 * len(b) {
		b[i/8] ^= 1 << (i % 8)
		if got, err := ParseClaim(b); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("bit %d flipped: %+v, %v", i, got, err)
		}
		b[i/8] ^= 1 << (i % 8)
	}
	for n := range b {
		if _, err := ParseClaim(b[:n]); !errors.Is(err, storage.ErrCorrupt) {
			t.Errorf("%d bytes of %d: %v", n, len(b), err)
		}
	}
}
