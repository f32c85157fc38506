package settings

import (
	"os"
	"slices"
	"strings"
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

func TestEverySettingIsInTheCLIAndTheConsole(t *testing.T) {
	console, err := os.ReadFile("../../console/src/policies/settings.ts")
	if err != nil {
		t.Fatal(err)
	}
	fields := (&v1.PolicySettings{}).ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		field := fields.Get(i)
		if !slices.ContainsFunc(All, func(s Setting) bool { return s.Field() == field }) {
			t.Errorf("All lacks %s", field.Name())
		}
		if !strings.Contains(string(console), "field."+field.JSONName()+",") {
			t.Errorf("the console's settings.ts lacks %s", field.Name())
		}
	}
}
