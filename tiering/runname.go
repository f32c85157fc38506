package tiering

import (
	"fmt"
	"strings"

	"github.com/malachilog/malachi/storage"
)

// RunName holds the components of the object key of a key index run.
type RunName struct {
	Range          storage.RangeID
	Version, Nonce uint64
}

// RunPrefix returns the key prefix of a cluster's runs.
func RunPrefix(c storage.ClusterID) string { return c.String() + "/k1/" }

// Key returns the object key.
func (n RunName) Key(c storage.ClusterID) string {
	return fmt.Sprintf("%s%s/%d-%016x.keys", RunPrefix(c), n.Range, n.Version, n.Nonce)
}

// ParseRunKey is the strict inverse of RunName.Key.
func ParseRunKey(c storage.ClusterID, key string) (n RunName, ok bool) {
	rest := strings.TrimPrefix(key, RunPrefix(c))
	if at := strings.LastIndexByte(rest, '/'); at >= 0 { // a part that does not parse fails the comparison
		n.Range, _ = storage.ParseRangeID(rest[:at])
		_, _ = fmt.Sscanf(rest[at:], "/%d-%x", &n.Version, &n.Nonce)
	}
	return n, n.Key(c) == key
}
