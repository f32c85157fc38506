package admin

import (
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestKeywordsAreRefusedAsStorageClasses(t *testing.T) {
	for class, valid := range map[string]bool{"": true, "STANDARD_IA": true, "own": false, "inherit": false} {
		_, err := parsePolicyChange("p", &v1.PolicySettings{TieringStorageClass: &class}, nil)
		if (err == nil) != valid {
			t.Errorf("%q: got %v, want success: %t", class, err, valid)
		}
	}
}
