package provider

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/client/clienttest"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
)

func startEnforcing(t *testing.T) (*workspace, *clienttest.Server) {
	t.Helper()
	if testing.Short() {
		t.Skip("it takes seconds")
	}
	s := clienttest.StartEnforcing(t)
	return newWorkspace(t, s.URL()), s
}

func TestUserUpdatesInPlaceDetectsDriftAndImports(t *testing.T) {
	w, s := startEnforcing(t)
	users := s.Client(t).Access()
	stored := func() *v1.User {
		t.Helper()
		found, err := users.ListUsers(t.Context(), &v1.ListUsersRequest{Name: "shop"})
		if err != nil {
			t.Fatal(err)
		}
		return found.GetUsers()[0]
	}
	change := func(edit func(*v1.User)) {
		t.Helper()
		u := stored()
		edit(u)
		if _, err := users.PutUser(t.Context(), &v1.PutUserRequest{User: u}); err != nil {
			t.Fatal(err)
		}
	}
	hash := access.KeyHash{1}
	config := fmt.Sprintf(`
provider "malachi" {
  key = %q
}
resource "malachi_user" "shop" {
  name       = "shop"
  write      = ["shop.*", "audit"]
  read       = []
  consume    = ["shop.orders/billing"]
  group      = ["billing"]
  manage     = ["shop.*"]
  policy     = ["week"]
  cluster    = "view"
  oidc       = ["groups=shop", "repository == acme/shop && ref == main"]
  keys       = [{ hash = "%s\n", expires = "2100-01-01T01:00:00+01:00" }]
  write_rate = "20 MB/s"
  read_rate  = "off"
  open_calls = 50
  ranges     = 64

  transaction = ["billing-*"]
  subject     = ["shop.*"]
}
data "malachi_cluster" "this" {}
output "mode" {
  value = data.malachi_cluster.this.access_mode
}`, s.AdminKey()+"\n", hash)
	w.wants(w.apply(config), `mode = "enforce"`)
	got := stored()
	want := &v1.User{
		Name:    "shop",
		Oidc:    []string{"groups=shop", "repository == acme/shop && ref == main"},
		Version: got.GetVersion(),
		Grants: &v1.Grants{
			Write: []string{"audit", "shop.*"}, Consume: []string{"shop.orders/billing"}, Manage: []string{"shop.*"},
			Group: []string{"billing"}, Policy: []string{"week"}, Cluster: v1.ClusterRole_VIEW,
			Transaction: []string{"billing-*"}, Subject: []string{"shop.*"},
		},
		Keys: []*v1.ApiKey{
			{
				Hash:       hash.String(),
				Id:         hash.ID(),
				ExpireTime: timestamppb.New(time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC)),
			},
		},
		Limits: &v1.UserLimits{WriteBytesPerSecond: 20e6, OpenCalls: 50, Ranges: 64},
	}
	if !proto.Equal(got, want) {
		t.Errorf("stored %v, want %v", got, want)
	}
	if state, err := os.ReadFile(filepath.Join(w.folder, "terraform.tfstate")); err != nil ||
		strings.Contains(string(state), access.KeyPrefix) {
		t.Errorf("the state has a key: %s, %v", state, err)
	}

	change(func(u *v1.User) {
		u.Grants.Cluster, u.Grants.Read, u.Limits = v1.ClusterRole_ADMIN, []string{"*"}, nil
		u.Keys = append(u.Keys, &v1.ApiKey{Hash: access.KeyHash{2}.String()})
	})
	w.wants(w.terraform(0, "plan", "-no-color", "-out=saved"), `"admin" -> "view"`, `- "*"`, `- hash = "sha256:02`,
		`+ write_rate = "20 MB/s"`, "0 to add, 1 to change, 0 to destroy")
	change(func(u *v1.User) { u.Keys = nil })
	w.wants(w.terraform(failed, "apply", "-no-color", "saved"), "is at version")
	if len(stored().GetKeys()) > 0 {
		t.Error("a stale plan brought back a revoked key")
	}
	w.apply(config)
	want.Version = stored().GetVersion()
	if !proto.Equal(stored(), want) {
		t.Errorf("after the drift: stored %v, want %v", stored(), want)
	}

	w.terraform(0, "state", "rm", "malachi_user.shop")
	w.wants(w.plan(failed), `user "shop" already exists: import it`)
	t.Setenv("MALACHI_KEY", s.AdminKey())
	w.configure("provider \"malachi\" {}\nimport {\n  to = malachi_user.shop\n  id = \"shop\"\n}\n")
	w.wants(w.terraform(0, "plan", "-no-color", "-generate-config-out=imported.tf", "-out=saved"),
		"1 to import, 0 to add, 0 to change")
	w.terraform(0, "apply", "saved")
	w.wants(w.terraform(0, "destroy", "-no-color", "-auto-approve"), "1 destroyed")
	if left, err := users.ListUsers(t.Context(), &v1.ListUsersRequest{}); err != nil || len(left.GetUsers()) > 0 {
		t.Errorf("after the destroy: %v, %v", left, err)
	}
}

// readExample returns the first configuration after a heading of the guide.
func readExample(t *testing.T, heading string) string {
	t.Helper()
	page, err := os.ReadFile("../../docs/terraform.md")
	if err != nil {
		t.Fatal(err)
	}
	_, example, _ := strings.Cut(string(page), heading)
	_, example, _ = strings.Cut(example, "```terraform\n")
	example, _, _ = strings.Cut(example, "```")
	return example
}

func TestDocumentedUserApplies(t *testing.T) {
	w, s := startEnforcing(t)
	w.ownProcess() // which resolves key_file in the configuration's directory
	example := readExample(t, "## Users and keys")
	w.file("admin.key", s.AdminKey())
	w.file("billing.hash", access.KeyHash{1}.String()+"\n")
	w.wants(w.apply(strings.Replace(example, "https://broker1:4040", s.URL(), 1)), "1 added")
}

func TestManageGrantIsEnoughForTopics(t *testing.T) {
	w, s := startEnforcing(t)
	const topic = `
resource "malachi_topic" "orders" {
  name   = "shop.orders"
  ranges = 2
}`
	w.configure(topic)
	w.wants(w.plan(failed), "set key_file in the provider block")
	w.file("shop.key", "\ufeff"+s.CreateUser(t, "shop", &v1.Grants{Manage: []string{"shop.*"}})+"\r\n")
	t.Setenv("MALACHI_KEY_FILE", filepath.Join(w.folder, "shop.key"))
	w.wants(w.apply(topic), "1 added")
}

func TestInvalidUsersAndKeysAreExplained(t *testing.T) {
	if testing.Short() {
		t.Skip("it takes seconds")
	}
	w := newWorkspace(t, "127.0.0.1:1")
	w.configure(`
resource "malachi_user" "shop" {
  name       = "-a"
  consume    = ["orders"]
  cluster    = "root"
  oidc       = ["sre"]
  keys       = [{ hash = "mlk_1", expires = "90d" }]
  write_rate = "fast"
  open_calls = -1

  password_wo  = "mlk_1"
  certificates = ["billing"]
}`)
	w.wants(w.plan(failed), `user name "-a"`, "want TOPIC/GROUP", "want view, operate or admin", "want CLAIM=VALUE",
		"this is a secret key: give its hash", `expires "90d"`, `rate "fast"`, "open_calls -1",
		"choose another password", "set both password_wo and password_wo_version", "CN=")
	key := access.NewKey([32]byte{})
	for settings, want := range map[string]string{
		fmt.Sprintf("key = %q", access.KeyHash{}):                 "this is the hash of a key",
		fmt.Sprintf("key_file = %q", key):                         "not the key or token itself",
		fmt.Sprintf("key = %q\nserver = \"broker.invalid\"", key): "set allow_plaintext",
	} {
		w.configure("provider \"malachi\" {\n" + settings + "\n}\ndata \"malachi_cluster\" \"this\" {}")
		w.wants(w.plan(failed), want)
	}
}
