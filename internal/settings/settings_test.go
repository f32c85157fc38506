package settings

import (
	"testing"

	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestSurroundingSpacesAreIgnored(t *testing.T) {
	for _, f := range All {
		taken := 0
		for _, word := range []string{"3", "7d", "on", "off", "own", "zone"} {
			plain, blanks := &v1.PolicySettings{}, &v1.PolicySettings{}
			if f.Parse(plain, word) != nil {
				continue
			}
			taken++
			if err := f.Parse(blanks, " "+word+"\t"); err != nil || !proto.Equal(plain, blanks) {
				t.Errorf("%s %q with blanks around it: %v, %v", f.Name, word, blanks, err)
			}
		}
		if taken == 0 {
			t.Errorf("%s takes none of the words", f.Name)
		}
	}
}
