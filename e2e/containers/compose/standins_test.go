package compose

import (
	"net"
	"os/exec"
	"strings"
	"testing"
)

// compile serves testdata/go. Its input is an archive of the build step's directory, so a package
// that is missing from the Dockerfile's context fails the build. The modules come from the host's
// cache, which may lack those that only `go mod download` would fetch.
const compile = `
mkdir src root
cd src
tar -x --ignore-zeros
mapfile -t arguments <.arguments
if [ "${arguments[*]}" != "mod download" ]; then
  CGO_ENABLED=$(cat .cgo) GOPROXY=off go "${arguments[@]/#\//../root/}" >&2
fi
tar -c -C ../root .`

// createStandIns replaces the images that the built-in engine cannot pull.
func createStandIns(t *testing.T, s *shell) {
	// Only the node's containers reach this address.
	listener, err := net.Listen("tcp", "node:0")
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		serveCompiler(t, listener)
	}()
	t.Cleanup(func() {
		listener.Close()
		<-done
	})
	host, port, _ := net.SplitHostPort(listener.Addr().String())
	s.run(`"$REPOSITORY/e2e/containers/compose/testdata/standins.sh" ` + host + " " + port)
}

func serveCompiler(t *testing.T, listener net.Listener) {
	for {
		conn, err := listener.Accept()
		if err != nil {
			return
		}
		var stderr strings.Builder
		cmd := exec.CommandContext(t.Context(), "bash", "-euc", compile)
		cmd.Dir = t.TempDir()
		cmd.Stdin = conn
		cmd.Stdout = conn
		cmd.Stderr = &stderr
		if err := cmd.Run(); err != nil {
			t.Errorf("the Dockerfile's go command: %v\n%s", err, &stderr)
		}
		conn.Close()
	}
}
