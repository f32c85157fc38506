package ingest_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
)

func TestSyslogNGRecipe(t *testing.T) {
	if testing.Short() {
		t.Skip("needs syslog-ng")
	}
	program, err := exec.LookPath("syslog-ng")
	if err != nil {
		program, err = exec.LookPath("/usr/sbin/syslog-ng")
	}
	if err != nil && os.Getenv("CI") == "true" {
		t.Fatal(err)
	} else if err != nil {
		t.Skip("needs syslog-ng and its HTTP module")
	}
	t.Parallel()
	p, dir := newTopic(t), t.TempDir()
	const lines = 2500
	line := func(i int) string { return fmt.Sprintf(`[%d] "quoted" \ Müller`, i) }
	var log strings.Builder
	log.WriteString("PK\x03\x04 makes the first batch look like an archive\n")
	for i := range lines {
		log.WriteString(line(i) + "\n")
	}
	config := strings.NewReplacer("/var/log", dir, "http://127.0.0.1:4040", p.base).Replace(findDocBlock(t, "@version"))
	for name, text := range map[string]string{"app.log": log.String(), "conf": config} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	shipper := exec.CommandContext(ctx, program, "--foreground", "--no-caps", "--cfgfile", dir+"/conf",
		"--persist-file", dir+"/persist", "--pidfile", dir+"/pid", "--control", dir+"/ctl")
	shipper.Stderr = t.Output()
	if err := shipper.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() {
		cancel()
		_ = shipper.Wait() // it was killed
	}()
	consumer, err := p.client.Consume("logs", client.ConsumeConfig{})
	if err != nil {
		t.Fatal(err)
	}
	next := 0
	for r, err := range consumer.Records(ctx) {
		if err != nil || string(r.Key) != "app" || string(r.Value) != line(next) {
			t.Fatalf("record %d is %q with key %q: %v", next, r.Value, r.Key, err)
		}
		if next++; next == lines {
			return
		}
	}
	t.Errorf("only %d records arrived", next)
}
