package upgrade

import (
	"errors"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	connectrpc "connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// The formats of feature level 20: a topic for each schema format, whose policy validates values.

const (
	schemasLevel = 20
	typedRecord  = `{"customer":"anna"}`
)

// schemaFiles holds the schemas by file extension, which also is the name of their topic.
var schemaFiles = map[string]string{
	"avsc":  `{"type": "record", "name": "Order", "fields": [{"name": "customer", "type": "string"}]}`,
	"proto": `syntax = "proto3"; message Order { string customer = 1; }`,
	"json":  `{"type": "object", "properties": {"customer": {"type": "string"}}}`,
}

func writeTypedTopics(t *testing.T, b *broker, binary string) {
	t.Helper()
	save := func(name, text string) string {
		path := filepath.Join(t.TempDir(), name)
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	b.malachi(binary, "policy", "create", "checked", "--validate-values", "on")
	for topic, text := range schemaFiles {
		b.malachi(binary, "schema", "register", topic+"-value", save("order."+topic, text))
		b.malachi(binary, "topic", "create", topic, "--policy", "checked")
		b.malachi(binary, "produce", topic, "--file", save("orders.jsonl", typedRecord), "--schema", topic+"-value")
	}
}

func checkTypedTopics(t *testing.T, b *broker, c *client.Client) {
	t.Helper()
	reader := malachiv1connect.NewFetchServiceClient(
		connectrpc.NewClient(connecthttp.NewTransport(http.DefaultClient, b.URL())))
	for topic := range schemaFiles {
		request := &v1.FetchRequest{Topic: topic, Decode: true, Encoding: v1.Encoding_TEXT}
		records := testcluster.Call(t, reader.Fetch, request).GetRecords()
		if len(records) != 1 || records[0].GetValue().GetText() != typedRecord {
			t.Errorf("topic %s holds %v, want %s", topic, records, typedRecord)
		}
		if err := c.Produce(t.Context(), topic, client.Record{Value: []byte("x")}); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("an invalid write to topic %s returned %v", topic, err)
		}
	}
}

// From feature level 21, an imported schema keeps its GUID.
const (
	importedGUIDLevel = 21
	importedGUID      = "5b1e7c90-2a4d-4f63-8e17-c3d09a6b4f28"
)

func callRegistry(t *testing.T, b *broker, method, path, body string) string {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), method, b.URL()+"/registry"+path, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	req.Header.Set("Content-Type", "application/json")
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()
	text, err := io.ReadAll(res.Body)
	if err != nil || res.StatusCode != http.StatusOK {
		t.Fatalf("%s %s: got %s, %v; want status OK", method, path, text, err)
	}
	return string(text)
}

func importSchema(t *testing.T, b *broker) {
	t.Helper()
	callRegistry(t, b, http.MethodPut, "/mode/imported", `{"mode":"IMPORT"}`)
	callRegistry(t, b, http.MethodPost, "/subjects/imported/versions",
		`{"schema":"\"int\"","id":7,"guid":"`+importedGUID+`"}`)
}

func checkImportedSchema(t *testing.T, b *broker) {
	t.Helper()
	imported := callRegistry(t, b, http.MethodGet, "/schemas/guids/"+importedGUID, "")
	if !strings.Contains(imported, `"id":7,`) {
		t.Errorf("the imported GUID names %s", imported)
	}
}
