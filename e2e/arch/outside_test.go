package arch

import (
	"go/ast"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// waysOutside matches, by import path, the names that reach a real socket, file or bucket.
var waysOutside = map[string]*regexp.Regexp{
	"os": regexp.MustCompile(`^(Open|Create|Read|Write|Mkdir|Remove|Rename|L?[sS]tat|L?[cC]h(own|mod|dir|times)|` +
		`CopyFS|DirFS|Link$|Symlink|Truncate|NewFile|StartProcess)`),
	"os/exec":       regexp.MustCompile(`.`),
	"io/ioutil":     regexp.MustCompile(`.`),
	"path/filepath": regexp.MustCompile(`^(Walk|Glob|EvalSymlinks)`),
	"net":           regexp.MustCompile(`^(Dial|Listen($|[A-Z])|Lookup|Resolve|DefaultResolver|Interface)`),
	"net/http": regexp.MustCompile(
		`^(Default(Client|Transport)|Get|Head|Post|PostForm|ListenAndServe.*|Dir|ServeFile)$`),
	"crypto/tls":            regexp.MustCompile(`^(Dial|Listen|LoadX509KeyPair)`),
	"syscall":               systemCalls,
	"golang.org/x/sys/unix": systemCalls,

	module + "/storage/vfs":                   regexp.MustCompile(`^NewOS$`),
	module + "/services/host/machine":         regexp.MustCompile(`^OS`),
	module + "/tiering/objectstore/bucketurl": regexp.MustCompile(`^Open(Existing)?$`),
}

var systemCalls = regexp.MustCompile(`^(Open|Creat|Mkdir|Rename|Unlink|L?[sS]tat|Flock|Socket|(Raw)?Syscall)`)

// connectors lists the types that reach the outside unless a literal sets one of these fields.
var connectors = map[string][]string{
	"http.Transport":   {"DialContext", "DialTLSContext"},
	"http.Client":      {"Transport"},
	"bucketurl.Opener": {"Driver"},
}

// adapters implement the defaults of broker.Deps, or are test code.
var adapters = regexp.MustCompile(
	`^(services/host/machine|storage/vfs|tiering/objectstore/(bucketurl|drivers|\w+store)|.*test)$`)

// allowedOutside lists the other ways to the outside by file.
var allowedOutside = map[string]string{
	// Defaults of collaborators. The broker always passes those of its Deps.
	"services/broker/deps.go":                           "machine.OSDisks machine.OSNetwork",
	"services/controlplane/controlplane.go":             "machine.OSDisks machine.OSNetwork",
	"services/cluster/bootstrap/discovery/discovery.go": "net.DefaultResolver",
	"services/cluster/membership/membership.go":         "net.DefaultResolver",
	"services/api/rpc/peer.go":                          "http.Transport net.Dialer tls.Dialer",
	"services/tier/buckets/buckets.go":                  "bucketurl.Open bucketurl.OpenExisting",
	// A part of the bucket drivers, which are such a default.
	"tiering/objectstore/transport.go": "net.Dialer",
	// Such a default, and the operator's certificates and keys.
	"services/host/transport/transport.go": "net.Dialer os.Stat",
	"services/host/keyfile/keyfile.go":     "os.Open",
	// The identity provider and its keys.
	"services/api/oidc/oidc.go": "http.Transport",
	"services/api/oidc/keys.go": "os.Open",
	// The choice among the addresses of an advertised name that has moved.
	"services/cluster/membership/address.go": "net.InterfaceAddrs",
	// The check of a configuration against the real machine, which starts no broker.
	"services/broker/config/check.go": "machine.OSDisks net.ListenConfig os.Stat vfs.NewOS",
	// The marker of the folder from which a development broker's folder was copied.
	"services/broker/config/devbucket.go": "os.Stat vfs.NewOS",
}

// findWaysOutside returns the sorted names in a file that bypass broker.Deps. If src is nil, it
// reads the file.
func findWaysOutside(t *testing.T, name string, src any) string {
	file := parseSource(t, name, src)
	imports := mapImports(file)
	var found []string
	for node := range ast.Preorder(file) {
		imported, name := resolveSelector(imports, node)
		outside := waysOutside[imported] != nil && waysOutside[imported].MatchString(name)
		if literal := toLiteral(node); literal != nil {
			imported, name = resolveSelector(imports, literal.Type)
			fields := connectors[path.Base(imported)+"."+name]
			outside = fields != nil && !slices.ContainsFunc(literal.Elts, func(e ast.Expr) bool {
				field, ok := e.(*ast.KeyValueExpr)
				return ok && slices.Contains(fields, field.Key.(*ast.Ident).Name)
			})
		}
		if outside {
			found = append(found, path.Base(imported)+"."+name)
		}
	}
	slices.Sort(found)
	return strings.Join(slices.Compact(found), " ")
}

// toLiteral returns the literal that a node is, or that has the same value as new(T) or var v T.
func toLiteral(node ast.Node) *ast.CompositeLit {
	switch n := node.(type) {
	case *ast.CompositeLit:
		return n
	case *ast.CallExpr:
		if name, ok := n.Fun.(*ast.Ident); ok && name.Name == "new" {
			return &ast.CompositeLit{Type: n.Args[0]}
		}
	case *ast.ValueSpec:
		if len(n.Values) == 0 {
			return &ast.CompositeLit{Type: n.Type}
		}
	}
	return nil
}

func TestBrokerReachesTheOutsideOnlyThroughDeps(t *testing.T) {
	seen := map[string]bool{}
	for _, p := range load(t) {
		dir := strings.TrimPrefix(p.ImportPath, module+"/")
		if !isBrokerCode(dir) || adapters.MatchString(dir) {
			continue
		}
		for _, name := range p.GoFiles {
			file := dir + "/" + name
			seen[file] = true
			if got := findWaysOutside(t, filepath.Join(p.Dir, name), nil); got != allowedOutside[file] {
				t.Errorf("%s uses %q, and is allowed %q: take the network, disks and buckets from broker.Deps",
					file, got, allowedOutside[file])
			}
		}
	}
	for file := range allowedOutside {
		if !seen[file] {
			t.Errorf("%s does not exist: remove its exception", file)
		}
	}
}

func TestOutsideCheckFindsCallsAndDefaultConnectors(t *testing.T) {
	const src = `package p
import ("net"; "net/http"; system "os")
var allowed = []any{net.Listener(nil), system.ErrNotExist, http.Client{Transport: t}, http.Header{}}
var forbidden = []any{net.Listen, new(net.Dialer), system.ReadFile("x"), &http.Transport{Proxy: nil}}
var zero http.Client`
	const want = "http.Client http.Transport net.Dialer net.Listen os.ReadFile"
	if got := findWaysOutside(t, "p.go", src); got != want {
		t.Errorf("found %q, want %q", got, want)
	}
}
