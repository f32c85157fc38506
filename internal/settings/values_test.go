package settings

import (
	"encoding/json"
	"fmt"
	"os"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// The console's tests read the same table. A row without a value must be refused.
func TestValuesMatchTheSharedTable(t *testing.T) {
	table, err := os.ReadFile("testdata/values.json")
	if err != nil {
		t.Fatal(err)
	}
	var rows []struct {
		Setting, Input, Text string
		Value                json.RawMessage
	}
	if err := json.Unmarshal(table, &rows); err != nil {
		t.Fatal(err)
	}
	for _, f := range All {
		covered := false
		for _, row := range rows {
			if row.Setting != f.Name {
				continue
			}
			covered = true
			got, want := &v1.PolicySettings{}, &v1.PolicySettings{}
			if err := f.Parse(got, row.Input); (err != nil) != (row.Value == nil) {
				t.Errorf("%s %q: error %v, want the value %q", f.Name, row.Input, err, row.Value)
			}
			if row.Value == nil {
				continue
			}
			if err := protojson.Unmarshal(fmt.Appendf(nil, "{%q: %s}", f.Name, row.Value), want); err != nil {
				t.Fatal(err)
			}
			if !proto.Equal(got, want) || f.Text(got) != row.Text {
				t.Errorf("%q: got %v (%s), want %v (%s)", row.Input, got, f.Text(got), want, row.Text)
			}
		}
		if !covered {
			t.Errorf("testdata/values.json lacks %s", f.Name)
		}
	}
}
