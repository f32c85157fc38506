package broker_test

import (
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/malachilog/malachi/client/clienttest"
)

func TestPlainRecordsAreStoredCompressed(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t)
	post(t, s, "AdminService/CreateTopic", `{"name":"events"}`)
	var records []string
	for i := range 500 {
		records = append(records, fmt.Sprintf(`{"value":{"text":"the checkout service has finished request %d"}}`, i))
	}
	sent := strings.Join(records, ",")
	post(t, s, "ProduceService/Produce", `{"topic":"events","records":[`+sent+`]}`)

	_, raw := post(t, s, "FetchService/Fetch", `{"topic":"events","encoding":"RAW"}`)
	if stored := len(fmt.Sprint(raw["batches"])); raw["batches"] == nil || stored > len(sent)/3 {
		t.Errorf("a request of %d bytes is stored in batches of %d", len(sent), stored)
	}
	_, page := post(t, s, "FetchService/Fetch", `{"topic":"events"}`)
	if got, _ := page["records"].([]any); len(got) != len(records) {
		t.Errorf("read %d records, want %d", len(got), len(records))
	}
}

// A stream, or a path that the broker does not serve, would get status 415 or 404.
func TestEveryPathOfTheOpenAPIDescriptionTakesJSON(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../gen/openapi/malachi.swagger.json")
	if err != nil {
		t.Fatal(err)
	}
	var description struct {
		Paths map[string]map[string]struct {
			Responses map[string]any `json:"responses"`
		} `json:"paths"`
		Security []any `json:"security"`
	}
	if err := json.Unmarshal(text, &description); err != nil {
		t.Fatal(err)
	}
	if description.Paths["/malachi.v1.ProduceService/Produce"] == nil || len(description.Security) == 0 {
		t.Fatal("the description lacks Produce or its credentials")
	}
	s := clienttest.Start(t)
	for path, methods := range description.Paths {
		if methods["post"].Responses["default"] == nil {
			t.Errorf("%s has no error response, so generated clients discard its errors", path)
		}
		status, out := post(t, s, strings.TrimPrefix(path, "/malachi.v1."), `{"truncated":`)
		if out["code"] != "invalid_argument" && out["code"] != "unauthenticated" {
			t.Errorf("%s: status %d, %v", path, status, out)
		}
	}
}
