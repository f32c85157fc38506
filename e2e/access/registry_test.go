package access

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/schemas/rest"
)

// askRegistry sends the key as a Basic password, and repeats a request that was not decided.
func (c *cluster) askRegistry(key, request, body string) (status int, answer string) {
	method, path, _ := strings.Cut(request, " ")
	for c.t.Context().Err() == nil {
		req, _ := http.NewRequestWithContext(c.t.Context(), method, c.Brokers[0].URL()+path, strings.NewReader(body))
		if key != "" {
			req.SetBasicAuth("any", key)
		}
		res, err := c.http.RoundTrip(req)
		if err != nil {
			return 0, err.Error()
		}
		text, _ := io.ReadAll(res.Body)
		res.Body.Close()
		if res.StatusCode != http.StatusServiceUnavailable {
			return res.StatusCode, string(text)
		}
	}
	return 0, ""
}

func (c *cluster) wantFromRegistry(key, request, body string, status int) string {
	c.t.Helper()
	got, answer := c.askRegistry(key, request, body)
	if got != status {
		c.t.Fatalf("%s %s: got %d %s, want %d", request, body, got, answer, status)
	}
	return answer
}

// INV-O4
func TestEveryRegistryRouteNeedsItsGrant(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	keys := map[string]string{"anonymous": ""}
	for name, grants := range principals {
		keys[name] = c.addUser(&v1.User{Name: name, Grants: grants})
	}
	const seers = "admin subject write read consume other-group manage view operate"
	fill := strings.NewReplacer("{subject}", "shop.none-value", "{version}", "1", "{id}", "1", "{guid}", "1", "{$}", "")
	var calls sync.WaitGroup
	for _, route := range rest.Routes(rest.Deps{}) {
		method, _, _ := strings.Cut(route.Pattern, " ")
		request, named := fill.Replace(route.Pattern), strings.Contains(route.Pattern, "{subject}")
		changes := method == http.MethodPut || method == http.MethodDelete ||
			(method == http.MethodPost && strings.Contains(request, "/versions") &&
				!strings.Contains(request, "/compatibility/"))
		who := map[[2]bool]string{
			{false, false}: seers + " other-tenant", {false, true}: seers,
			{true, false}: "admin", {true, true}: "admin subject",
		}[[2]bool{changes, named}]
		calls.Go(func() {
			for name, key := range keys {
				got, answer := c.askRegistry(key, request, `{"schema":"not valid"}`)
				want := map[bool]int{true: http.StatusUnauthorized, false: http.StatusForbidden}[key == ""]
				if permitted := slices.Contains(strings.Fields(who), name); permitted == (got == want) ||
					got == 0 || got >= http.StatusInternalServerError {
					t.Errorf("%s by %s: %d %s", request, name, got, answer)
				}
			}
		})
	}
	calls.Wait()
	req, _ := http.NewRequest(http.MethodGet, c.Brokers[0].URL()+"/v1/topics/shop.a/keys/k", nil)
	req.SetBasicAuth("any", c.adminKey)
	if res, err := c.http.RoundTrip(req); err != nil || res.StatusCode == http.StatusNotFound {
		t.Errorf("a route outside the registry takes Basic authentication: %v, %v", res, err)
	}
}

func TestRegistryShowsOnlyVisibleSubjectsAndWhatTheyReferTo(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	const (
		money     = `{"schema":"{\"type\":\"fixed\",\"name\":\"Money\",\"size\":8}"}`
		secret    = `{"schema":"{\"type\":\"fixed\",\"name\":\"Money\",\"size\":8,\"doc\":\"secret\"}"}`
		reference = `"references":[{"name":"Money","subject":"bank/money","version":1}]}`
		order     = `{"schema":"[\"Money\"]",` + reference
		ok, no    = http.StatusOK, http.StatusForbidden
	)
	register := func(subject, body string) string {
		var answer struct{ ID int }
		text := c.wantFromRegistry(c.adminKey, "POST /subjects/"+subject+"/versions", body, ok)
		check(t, json.Unmarshal([]byte(text), &answer))
		return fmt.Sprint(answer.ID)
	}
	moneyID, secretID := register("bank%2Fmoney", money), register("bank%2Fmoney", secret)
	orderID := register("shop.a-value", order)
	register("bank.a-value", order)
	register("bank.b-value", `{"schema":"[\"null\",\"Money\"]",`+reference)
	writer := c.addUser(&v1.User{Name: "writer", Grants: principals["write"]})
	designer := c.addUser(&v1.User{Name: "designer", Grants: principals["subject"]})

	for request, want := range map[string]string{
		"GET /subjects": `["shop.a-value"]`, "GET /schemas/ids/" + orderID + "/subjects": `["shop.a-value"]`,
		"GET /schemas/ids/" + moneyID + "/versions":          `[{"subject":"bank/money","version":1}]`,
		"GET /subjects/bank%2Fmoney/versions/1/referencedby": "[" + orderID + "]",
		"GET /schemas?subjectPrefix=bank":                    `[]`,
	} {
		if got := c.wantFromRegistry(writer, request, "", ok); got != want {
			t.Errorf("%s: got %s, want %s", request, got, want)
		}
	}
	c.wantFromRegistry(writer, "GET /subjects/bank%2Fmoney/versions/1", "", ok)
	c.wantFromRegistry(writer, "GET /subjects/bank%2Fmoney/versions/2", "", no)
	c.wantFromRegistry(writer, "GET /subjects/bank%2Fmoney/versions/latest", "", no)
	c.wantFromRegistry(writer, "GET /schemas/ids/"+secretID, "", http.StatusNotFound)
	// A serializer registers and looks up all that it uses.
	for _, end := range []string{"", "/versions"} {
		c.wantFromRegistry(writer, "POST /subjects/bank%2Fmoney"+end, money, ok)
		c.wantFromRegistry(writer, "POST /subjects/bank%2Fmoney"+end, secret, no)
		c.wantFromRegistry(writer, "POST /subjects/shop.a-value"+end, order, ok)
		c.wantFromRegistry(writer, "POST /subjects/shop.a-value"+end, strings.Replace(order, ":1", ":2", 1), no)
	}
	c.wantFromRegistry(writer, "POST /subjects/shop.b-value/versions", money, no)
	c.wantFromRegistry(designer, "POST /subjects/shop.b-value/versions", order, no)
	c.wantFromRegistry(designer, "POST /subjects/shop.b-value/versions", money, ok)
	c.wantFromRegistry(designer, "DELETE /subjects/shop.b-value", "", ok)
	c.wantFromRegistry(designer, "PUT /mode/shop.c-value", `{"mode":"IMPORT"}`, no)
	c.wantFromRegistry(c.adminKey, "PUT /mode/shop.c-value", `{"mode":"IMPORT"}`, ok)
	c.wantFromRegistry(designer, "POST /subjects/shop.c-value/versions", `{"schema":"\"int\"","id":1}`, no)

	audited := 0
	for line := range strings.Lines(c.Brokers[0].Log.String()) {
		if !strings.Contains(line, "administrative call") || strings.Contains(line, "PutUser") {
			continue
		}
		if strings.Contains(line, "writer") {
			t.Errorf("a call that changed nothing is audited: %s", line)
		}
		if strings.Contains(line, "resource=shop.b-value") && strings.Contains(line, "outcome=ok") {
			audited++
		}
	}
	if audited != 2 {
		t.Errorf("%d of 2 changes are audited with their subject", audited)
	}
}
