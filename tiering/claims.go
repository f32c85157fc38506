package tiering

import (
	"encoding/hex"
	"fmt"
	"hash/crc32"

	"github.com/malachilog/malachi/storage"
)

// Claim is one epoch of a cluster's ownership of a bucket; see services/tier/claim. It is stored as
// the immutable object <cluster>/claims/<epoch, 20 digits>.
type Claim struct {
	Epoch uint64 // from 1; 0: there is none
	Token [16]byte
	// Objection marks a claim that contests a clone's claim and is not yet known to have been
	// written in time. It is stored only in the metadata.
	Objection bool
}

// Confirmed returns c with Objection cleared.
func (c Claim) Confirmed() Claim {
	c.Objection = false
	return c
}

// Key returns the claim's object key.
func (c Claim) Key(cluster storage.ClusterID) string {
	return fmt.Sprintf("%s/claims/%020d", hex.EncodeToString(cluster[:]), c.Epoch)
}

// claimText is followed by its CRC32C, so that a corrupt token is not mistaken for a clone's.
const claimText = "claim %d of this cluster, token %x"

// Encode returns the object's content.
func (c Claim) Encode() []byte {
	b := fmt.Appendf(nil, claimText, c.Epoch, c.Token)
	return fmt.Appendf(b, " %08x\n", crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)))
}

// ParseClaim decodes the output of Encode, or returns storage.ErrCorrupt.
func ParseClaim(b []byte) (Claim, error) {
	var c Claim
	var token []byte
	_, err := fmt.Sscanf(string(b), claimText, &c.Epoch, &token)
	if err != nil || copy(c.Token[:], token) != len(c.Token) || string(c.Encode()) != string(b) {
		return Claim{}, fmt.Errorf("%.100q is not a valid claim: %w", b, storage.ErrCorrupt)
	}
	return c, nil
}
