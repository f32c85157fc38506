package records

import (
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

func TestKeyOfAnOldSchemaVersionIsFound(t *testing.T) {
	broker := clienttest.Start(t)
	broker.Client(t, "t")
	t.Setenv("MALACHI_SERVER", broker.URL())
	t.Setenv("HOME", t.TempDir())
	run := func(newCommand func(terminal.Streams) *cobra.Command, input, args, want string) {
		t.Helper()
		var out strings.Builder
		cmd := newCommand(terminal.Streams{In: strings.NewReader(input), Out: &out, Err: io.Discard})
		cmd.SetArgs(strings.Fields(args))
		if err := cmd.ExecuteContext(t.Context()); err != nil || out.String() != want {
			t.Fatalf("%s: got %q, %v", args, &out, err)
		}
	}
	registry := schemaclient.New(http.DefaultClient, broker.URL())
	if _, err := registry.Register(t.Context(), "t-key", schemaclient.Schema{Text: `"long"`}); err != nil {
		t.Fatal(err)
	}
	run(newProduce, "1=70\n1=71\n1=80\n2=72\n", "t --key-sep = --key-schema t-key --schema t-key", "")
	for i := range 101 { // the records' version is no longer among the newest hundred
		if _, err := registry.Register(t.Context(), "t-key", schemaclient.Schema{
			Text: fmt.Sprintf(`["long",{"type":"record","name":"R","doc":"%d","fields":[]}]`, i),
		}); err != nil {
			t.Fatal(err)
		}
	}
	run(newGet, "", "t 1 --decode", "80\n")
	run(newSearch, "", "t 7 --key 1 --decode -n 1", "71\n")
}
