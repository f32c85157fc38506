package server

import (
	"encoding/binary"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode"
	"unicode/utf16"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/e2e/inv"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/broker"
)

func snake(name string) string {
	var b strings.Builder
	runes := []rune(name)
	for i, r := range runes {
		if unicode.IsUpper(r) && i > 0 &&
			(unicode.IsLower(runes[i-1]) || (i+1 < len(runes) && unicode.IsLower(runes[i+1]))) {
			b.WriteByte('_')
		}
		b.WriteRune(unicode.ToLower(r))
	}
	return b.String()
}

// Every field of the broker's Config can be set, under its name in snake case, and there are no
// other keys than those of the process.
func TestEveryFieldHasAKey(t *testing.T) {
	want := map[string]bool{"log_level": true, "otlp_endpoint": true, "otlp_protocol": true}
	for _, f := range reflect.VisibleFields(reflect.TypeFor[broker.Config]()) {
		switch f.Name {
		case "Version": // of the build
		case "ResponseBytes": // for tests
		case "DevBucket": // for malachi dev
		case "StatefulSet": // as kubectl spells it
			want["statefulset"] = true
		case "TLS", "OIDC", "SchemaRegistry":
			for _, of := range reflect.VisibleFields(f.Type) {
				want[snake(f.Name)+"_"+snake(of.Name)] = true
			}
		default:
			want[snake(f.Name)] = true
		}
	}
	for _, k := range keyNames() {
		if !want[k] {
			t.Errorf("key %s belongs to no field", k)
		}
		delete(want, k)
	}
	for k := range want {
		t.Errorf("no key %s", k)
	}
}

func write(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "server.yaml")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// The example loads and documents every key. Settings that depend on the data directory are
// commented out.
func TestExampleConfiguration(t *testing.T) {
	const path = "../../../../deploy/server.example.yaml"
	cfg, err := loadConfig(path, nil)
	if err != nil {
		t.Fatal(err)
	}
	if cfg.RaftDir != "" || cfg.DiskReserve != 0 {
		t.Errorf("with another data directory the example keeps raft_dir %q and disk_reserve %d",
			cfg.RaftDir, cfg.DiskReserve)
	}
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for _, key := range keyNames() {
		if !strings.Contains(string(b), "\n"+key+": ") && !strings.Contains(string(b), "\n# "+key+": ") {
			t.Errorf("the example does not name %s", key)
		}
	}
}

func TestExampleMarksTheSharedSettings(t *testing.T) {
	const path = "../../../../deploy/server.example.yaml"
	example, loadErr := loadConfig(path, nil)
	text, readErr := os.ReadFile(path)
	if err := errors.Join(loadErr, readErr); err != nil {
		t.Fatal(err)
	}
	// A broker that spells out a default must agree with one that omits it.
	defaults := serverConfig{}.SharedSettings()
	if got := example.SharedSettings(); !maps.Equal(got, defaults) {
		t.Errorf("the example has %v, want the defaults %v", got, defaults)
	}
	var marked []string
	for paragraph := range strings.SplitSeq(strings.TrimSpace(string(text)), "\n\n") {
		comment, setting, _ := strings.CutLast(paragraph, "\n")
		if strings.Contains(strings.ReplaceAll(comment, "\n#", ""), "must agree on all brokers") {
			key, _, _ := strings.Cut(strings.TrimPrefix(setting, "# "), ":")
			marked = append(marked, key)
		}
	}
	slices.Sort(marked)
	if want := slices.Sorted(maps.Keys(defaults)); !slices.Equal(marked, want) {
		t.Errorf("the example marks %v, want %v", marked, want)
	}
}

func TestOnlyHarmlessForeignVariablesAreIgnored(t *testing.T) {
	for names, isIgnored := range map[string]bool{
		"VERSION IMAGE IMAGE_TAG TAG CHART_VERSION SHA256 HOME BIN URL API_URL HOST ENDPOINT TOPIC":        true,
		"KAFKA_URL KAFKA_BROKERS BOOTSTRAP_SERVERS SERVERS GROUP GROUP_ID CONSUMER_GROUP":                  true,
		"ADMIN_KEY API_KEY PASSWORD TOKEN BUCKET_URL DATA_DIR S3_ENDPOINT OTLP_URL TLS_VERSION VERSIONS X": false,
	} {
		for name := range strings.FieldsSeq(names) {
			_, err := loadConfig("", []string{"MALACHI_DATA=/a", "MALACHI_" + name + "=x"})
			if (err == nil) != isIgnored {
				t.Errorf("MALACHI_%s: got the error %v, want it ignored: %t", name, err, isIgnored)
			}
		}
	}
	for _, key := range keyNames() {
		if foreignEnv.MatchString(strings.ToUpper(key)) {
			t.Errorf("the restart command would omit the setting %s", key)
		}
	}
}

// Other programs can share a shell or a .env file with a broker.
func TestBrokerAcceptsEveryVariableOfTheManual(t *testing.T) {
	const root = "../../../../"
	pages := []string{root + "README.md", root + "sdk/python/README.md", root + "sdk/typescript/README.md"}
	if err := filepath.WalkDir(root+"docs", func(path string, _ fs.DirEntry, err error) error {
		if filepath.Ext(path) == ".md" {
			pages = append(pages, path)
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
	variable, pageOf := regexp.MustCompile(`\bMALACHI_[A-Z0-9_]+`), map[string]string{}
	for _, page := range pages {
		text, err := os.ReadFile(page)
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range variable.FindAllString(string(text), -1) {
			pageOf[name] = page
		}
	}
	if pageOf["MALACHI_CATALOG_TOKEN"] == "" {
		t.Fatalf("found %v, want the variables of malachi-iceberg too", slices.Sorted(maps.Keys(pageOf)))
	}
	for name, page := range pageOf {
		var faults exit.Faults
		if _, err := readEnv([]string{name + "=x"}, keyNames(), &faults); err != nil || len(faults.List) > 0 {
			t.Errorf("%s names %s: got %v and %q, want it accepted", page, name, err, faults.List)
		}
	}
}

func TestEnvironmentWinsOverTheFile(t *testing.T) {
	path := write(t, "data: /a\nsegment_max_age: 2h\nsegment_max_bytes: 64KiB\nbootstrap: true\n")
	cfg, err := loadConfig(path, []string{
		"MALACHI_SEGMENT_MAX_AGE=30m", "MALACHI_DISK_RESERVE=1.5GiB", "MALACHI_BOOTSTRAP=false", "OTHER=1",
		"MALACHI_SERVER=http://x:1", "MALACHI_SERVICE_HOST=10.0.0.1", "MALACHI_PORT=tcp://10.0.0.1:4040",
		"MALACHI_API_PORT_4040_TCP_ADDR=10.0.0.1",
	})
	if err != nil {
		t.Fatal(err)
	}
	got := []any{cfg.Data, cfg.SegmentMaxAge, cfg.SegmentMaxBytes, cfg.DiskReserve, cfg.Bootstrap}
	want := []any{"/a", 30 * time.Minute, int64(64 << 10), uint64(3 << 29), false}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

// Every case is a usage error that lists all problems.
func TestBadConfigurationIsRefused(t *testing.T) {
	inv.Covers(t, "INV-O5")
	for name, c := range map[string]struct {
		yaml string
		env  []string
		want []string // one for each fault
	}{
		"no data":    {yaml: "bootstrap: true\n", want: []string{"data: a directory is required"}},
		"empty file": {yaml: "", want: []string{"data: a directory is required"}},
		"unknown key": {
			yaml: "data: /a\nsegment_max_byte: 1MiB\n",
			want: []string{"segment_max_byte: no such key; did you mean segment_max_bytes?"},
		},
		"wrong case": {
			yaml: "Data: /a\n",
			want: []string{"Data: no such key; did you mean data?", "data: a directory is required"},
		},
		"nested key": {
			yaml: "data: /a\ndisk:\n  reserve: 1GiB\n",
			want: []string{"disk.reserve: no such key; did you mean disk_reserve?"},
		},
		"far from any key": {
			yaml: "data: /a\nzzzzzzzz: 1\n", want: []string{"zzzzzzzz: no such key; the keys are data, raft_dir,"},
		},
		"unknown variable": {
			yaml: "data: /a\n", env: []string{"MALACHI_SEGMENT_AGE=1h"},
			want: []string{"MALACHI_SEGMENT_AGE: no such setting; did you mean MALACHI_SEGMENT_MAX_AGE?"},
		},
		"lower variable": {
			yaml: "data: /a\n", env: []string{"MALACHI_api=127.0.0.1:0"},
			want: []string{"MALACHI_api: no such setting; did you mean MALACHI_API?"},
		},
		"bad variable": {
			yaml: "data: /a\n", env: []string{"MALACHI_VNODES=many"},
			want: []string{`MALACHI_VNODES "many": want a positive integer`},
		},
		"by variable": {
			yaml: "data: /a\n", env: []string{"MALACHI_TLS_CA=/ca.pem"},
			want: []string{"tls_ca requires both; the environment sets MALACHI_TLS_CA"},
		},
		"no unit": {
			yaml: "data: /a\nsegment_max_age: 90\n",
			want: []string{`segment_max_age "90": want a duration with its unit`},
		},
		"negative": {
			yaml: "data: /a\nsegment_max_age: -1h\nvnodes: -1\n",
			want: []string{`segment_max_age "-1h": want a duration`, `vnodes "-1": want`},
		},
		"zero": {
			yaml: "data: /a\nsegment_max_bytes: 0\ndrain_grace: 0\n",
			want: []string{"segment_max_bytes \"0\": 0 is not allowed", "drain_grace \"0\": 0 is not allowed"},
		},
		"null": {
			yaml: "data:\n", want: []string{"data: the value is missing", "data: a directory is required"},
		},
		"list":       {yaml: "data: /a\napi: [127.0.0.1:1]\n", want: []string{"api: want one value"}},
		"empty list": {yaml: "data: /a\nadmin_keys: []\n", want: []string{"admin_keys: the list is empty"}},
		"yes for true": {
			yaml: "data: /a\nbootstrap: \"yes\"\n", want: []string{`bootstrap "yes": want true or false`},
		},
		"twice":           {yaml: "data: /a\ndata: /b\n", want: []string{"data"}},
		"no yaml":         {yaml: "data: [\n", want: []string{"server.yaml"}},
		"every interface": {yaml: "data: /a\napi: :4040\n", want: []string{`api ":4040": specify a host`}},
		"not loopback": {
			yaml: "data: /a\nops: 0.0.0.0:4041\n",
			want: []string{`ops "0.0.0.0:4041" listens on every interface`, "ops: 0.0.0.0:4041 can be reached"},
		},
		"same port": {yaml: "data: /a\nops: 127.0.0.1:4040\n", want: []string{"api already uses this port"}},
		"bad port": {
			yaml: "data: /a\nraft: 127.0.0.1:99999\n", want: []string{`raft "127.0.0.1:99999": want a port`},
		},
		"founds twice": {
			yaml: "data: /a\nbootstrap: true\nbootstrap_expect: 1\nfounders: [a:1]\n",
			want: []string{"remove one or the other"},
		},
		"no founders": {
			yaml: "data: /a\nbootstrap_expect: 3\n", want: []string{"list the rpc addresses of those brokers"},
		},
		"founders alone": {yaml: "data: /a\nfounders: [a:1, b:1]\n", want: []string{"set bootstrap_expect: 2"}},
		"only commas":    {yaml: "data: /a\njoin: \" , \"\n", want: []string{"join \",\": want a list of addresses"}},
		"two documents": {
			yaml: "data: /a\n---\nvnodes: 4\n", want: []string{"line 3: a second document begins after ---"},
		},
		"no keys":   {yaml: "data\n", want: []string{"line 1: want key: value"}},
		"not UTF-8": {yaml: "data: /a\n# caf\xe9\n", want: []string{"line 2 is not in UTF-8"}},
		"home of another": {
			yaml: "data: ~malachi/a\n", want: []string{
				`data "~malachi/a": cannot expand ~: use an absolute path`, "data: a directory is required",
			},
		},
		"decimal comma": {
			yaml: "data: /a\ndisk_reserve: \"1,5GiB\"\n", want: []string{`disk_reserve "1,5GiB": want a size`},
		},
		"no ports": {yaml: "data: /a\nbootstrap: true\njoin: [broker2, \"broker3:0\", \":4042\"]\n",
			want: []string{`join "broker2": want the rpc address`, `join "broker3:0": want`, `join ":4042": want`}},
		"many": {
			yaml: "data: /a\nvnodez: 3\nvnodes: 5000\nelection_timeout: 1ms\nsegment_max_bytes: 1KiB\n" +
				"journal_file_bytes: 1MiB\nlog_level: loud\n",
			env: []string{"MALACHI_OPS=4041", "MALACHI_JOURNAL_MAX_BYTES=big"},
			want: []string{
				"vnodez", "vnodes 5000", "election_timeout 1ms", "segment_max_bytes 1024", "journal_file_bytes 1048576",
				`log_level "loud"`,
				`ops "4041"`, `MALACHI_JOURNAL_MAX_BYTES "big"`,
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := loadConfig(write(t, c.yaml), c.env)
			if err == nil {
				t.Fatal("it was taken")
			}
			if code := exit.Code(err); code != exit.WrongUsage {
				t.Errorf("exit code %d", code)
			}
			text := exit.Message(err)
			for _, w := range c.want {
				if !strings.Contains(text, w) {
					t.Errorf("%q is missing in: %s", w, text)
				}
			}
			if n := strings.Count(text, "\n"); (len(c.want) > 1 && n != len(c.want)) || (len(c.want) == 1 && n > 0) {
				t.Errorf("want %d faults, got: %s", len(c.want), text)
			}
		})
	}
}

func TestConfigurationFileIsBounded(t *testing.T) {
	_, err := loadConfig(write(t, "data: /a\n#"+strings.Repeat("x", maxConfig)), nil)
	if exit.Code(err) != exit.WrongUsage {
		t.Errorf("got %v", err)
	}
	_, err = loadConfig(filepath.Join(t.TempDir(), "none.yaml"), nil)
	if exit.Code(err) != exit.NotFound {
		t.Errorf("got %v", err)
	}
	if _, err = loadConfig(t.TempDir(), nil); exit.Code(err) != exit.WrongUsage {
		t.Errorf("got %v", err)
	}
}

func TestConfigurationToleratesEncodingsAndQuotes(t *testing.T) {
	t.Setenv("HOME", "/home/m")
	const text = "data: /home/m/1.10\nvnodes: 10\nsegment_max_age: 2h\nbootstrap: true\nattributes: [zone=a, rack=7]\n"
	want, err := loadConfig(write(t, text), nil)
	if err != nil || want.Data != "/home/m/1.10" || want.Vnodes != 10 || want.Attributes["rack"] != "7" {
		t.Fatalf("got %+v, %v; want the directory /home/m/1.10, 10 vnodes and rack 7", want, err)
	}
	wide := func(order binary.AppendByteOrder) string {
		var b []byte
		for _, u := range utf16.Encode([]rune("\ufeff" + text)) {
			b = order.AppendUint16(b, u)
		}
		return string(b)
	}
	for name, saved := range map[string]string{
		"BOM": "\ufeff" + text, "CRLF": strings.ReplaceAll(text, "\n", "\r\n"),
		"CR": strings.ReplaceAll(text, "\n", "\r"), "UTF-16LE": wide(binary.LittleEndian),
		"UTF-16BE": wide(binary.BigEndian), "tabs": strings.ReplaceAll(text, ": ", ":\t"),
		"no-break blanks": strings.ReplaceAll(text, ": ", ":\u00a0"), "no last line end": strings.TrimSpace(text),
		"marked beginning and end": "---\n" + text + "---\n", "tilde": strings.Replace(text, "/home/m", "~", 1),
		"octal":         strings.Replace(text, "vnodes: 10", "vnodes: 010", 1),
		"hexadecimal":   strings.Replace(text, "vnodes: 10", "vnodes: 0xa", 1),
		"smart quotes":  strings.Replace(text, "2h", "“2h”", 1),
		"words":         strings.NewReplacer("2h", "2 Hours", "true", "True").Replace(text),
		"map":           strings.Replace(text, "[zone=a, rack=7]", "{zone: a, rack: 7}", 1),
		"list by lines": strings.Replace(text, "[zone=a, rack=7]", "\n\t- zone=a\n\t- rack=7", 1),
	} {
		got, err := loadConfig(write(t, saved), nil)
		if err != nil || !reflect.DeepEqual(got.Config, want.Config) {
			t.Errorf("%s: %v\n got %+v\nwant %+v", name, err, got.Config, want.Config)
		}
	}
	got, err := loadConfig("", []string{
		`MALACHI_DATA="/home/m/1.10"`, "MALACHI_VNODES=010\r", "MALACHI_SEGMENT_MAX_AGE='2h'", "MALACHI_BOOTSTRAP=TRUE",
		"MALACHI_ATTRIBUTES=zone=a, rack=7",
	})
	if err != nil || !reflect.DeepEqual(got.Config, want.Config) {
		t.Errorf("from the environment: %+v, %v", got.Config, err)
	}
}

func TestListAcceptsTrailingComma(t *testing.T) {
	cfg, err := loadConfig(write(t, "data: /a\nbootstrap: true\njoin: \" broker2:4042 ,Broker3:4042, \"\n"), nil)
	if want := []string{"broker2:4042", "Broker3:4042"}; err != nil || !reflect.DeepEqual(cfg.Join, want) {
		t.Errorf("got %q, %v; want %v", cfg.Join, err, want)
	}
}
