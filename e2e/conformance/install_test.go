// Package conformance runs the Go, TypeScript and Python SDKs through the same scenarios against
// broker processes. It uses the built packages, installed outside the checkout.
package conformance

import (
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/malachilog/malachi/internal/process"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// sdk is one SDK in one runtime.
type sdk struct {
	name     string
	protocol string
	browser  bool
	jobs     io.Writer // the adapter's stdin
}

// installation is a directory with the packages and the adapters.
type installation struct{ dir string }

// installScripts run concurrently in the installation. The TypeScript adapter is compiled against
// the package's declarations, as a user's program is.
var installScripts = []string{
	`cd "$ROOT" && go build -o "$OLDPWD" ./e2e/conformance/adapter`,

	`python3 -m venv venv
	venv/bin/pip install -q --no-compile -c "$ROOT/sdk/python/requirements-dev.txt" "$SDK_PACKAGES"/*.whl
	cp "$ROOT/sdk/python/conformance/"*.py .`,

	`tools=$ROOT/sdk/typescript/node_modules
	echo '{"type":"module"}' >package.json
	npm install --prefer-offline --no-audit --no-fund "$SDK_PACKAGES"/*.tgz
	ln -s "$tools/playwright-core" node_modules
	cp "$ROOT"/sdk/typescript/conformance/*.ts .
	"$tools/.bin/tsc" --strict --module nodenext --target es2022 --typeRoots "$tools/@types" --types node *.ts
	"$tools/.bin/esbuild" adapter.js --bundle --format=esm --outdir=site
	echo '<!doctype html>' >site/index.html`,
}

func install(t *testing.T) installation {
	t.Helper()
	if testing.Short() || os.Getenv("SDK_PACKAGES") == "" {
		t.Skip("make conformance runs it")
	}
	root, err := filepath.Abs("../..")
	check(t, err)
	return installFrom(t, root, os.Getenv("SDK_PACKAGES"))
}

// installFrom installs the packages in a directory, with the adapters of a source tree.
func installFrom(t *testing.T, root, packages string) installation {
	t.Helper()
	in := installation{t.TempDir()}
	var all sync.WaitGroup
	for _, script := range installScripts {
		all.Go(func() {
			cmd := exec.CommandContext(t.Context(), "sh", "-ec", script)
			cmd.Dir, cmd.Env = in.dir, append(os.Environ(), "ROOT="+root, "SDK_PACKAGES="+packages)
			if out, err := cmd.CombinedOutput(); err != nil {
				t.Errorf("%s\ngot %v, want no error:\n%s", script, err, out)
			}
		})
	}
	all.Wait()
	if t.Failed() {
		t.FailNow()
	}
	return in
}

func (in installation) startNativeSDKs(t *testing.T) []sdk {
	t.Helper()
	return []sdk{
		{name: "go", jobs: in.startAdapter(t, "./adapter")},
		{name: "node", protocol: "connect", jobs: in.startAdapter(t, "node", "node.js")},
		{name: "python", jobs: in.startAdapter(t, "venv/bin/python", "adapter.py")},
		{name: "python-async", jobs: in.startAdapter(t, "venv/bin/python", "adapter_async.py")},
	}
}

func (in installation) startBrowserSDKs(t *testing.T) []sdk {
	t.Helper()
	chromium, err := exec.LookPath("chromium")
	if err == nil {
		_, err = exec.LookPath("nginx")
	}
	if err != nil {
		t.Run("chromium", func(t *testing.T) {
			if os.Getenv("CI") == "true" {
				t.Fatal(err)
			}
			t.Skip("BROWSER NOT TESTED:", err)
		})
		return nil
	}
	site := startNginx(t, "root "+filepath.Join(in.dir, "site")+"; types { text/html html; text/javascript js; }")
	jobs := in.startAdapter(t, "node", "chromium.js", chromium, site[0])
	return []sdk{
		{name: "chromium-connect", protocol: "connect", browser: true, jobs: jobs},
		{name: "chromium-grpc-web", protocol: "grpc-web", browser: true, jobs: jobs},
	}
}

// startAdapter returns the stdin of an adapter, which exits when that is closed.
func (in installation) startAdapter(t *testing.T, name string, args ...string) io.Writer {
	t.Helper()
	var log process.Log
	cmd := exec.Command(name, args...)
	cmd.Dir, cmd.Stdout, cmd.Stderr = in.dir, &log, &log
	stdin, err := cmd.StdinPipe()
	check(t, err)
	check(t, cmd.Start())
	t.Cleanup(func() {
		_ = stdin.Close()
		if err := cmd.Wait(); err != nil || t.Failed() {
			t.Errorf("%v exited with %v:\n%s", cmd.Args, err, &log)
		}
	})
	return stdin
}

// startNginx serves each location block at its own URL. All other settings are nginx's defaults,
// apart from those that keep it in one process and one directory.
func startNginx(t *testing.T, locations ...string) (urls []string) {
	t.Helper()
	dir, addresses := t.TempDir(), testport.Reserve(t, len(locations))
	var config strings.Builder
	config.WriteString("daemon off; master_process off; pid pid; events {} http { access_log off;\n")
	for _, kind := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
		fmt.Fprintf(&config, "%s_temp_path %[1]s;\n", kind)
	}
	for i, location := range locations {
		fmt.Fprintf(&config, "server { listen %s; location / { %s } }\n", addresses[i], location)
		urls = append(urls, "http://"+addresses[i])
	}
	check(t, os.WriteFile(filepath.Join(dir, "nginx.conf"), []byte(config.String()+"}\n"), 0o600))
	cmd := exec.CommandContext(t.Context(), "nginx", "-p", dir, "-c", "nginx.conf", "-e", "error.log")
	check(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() })
	testwait.Until(t, "nginx listens", func() bool {
		conn, err := net.Dial("tcp", addresses[len(addresses)-1])
		return err == nil && conn.Close() == nil
	})
	return urls
}
