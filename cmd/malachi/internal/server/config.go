package server

import (
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/knadh/koanf/providers/env/v2"
	"github.com/knadh/koanf/providers/file"
	"github.com/knadh/koanf/v2"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/files"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/values"
	"github.com/malachilog/malachi/services/broker"
	"github.com/malachilog/malachi/services/host/keyfile"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/telemetry"
	"github.com/malachilog/malachi/storage"
)

const (
	envPrefix = "MALACHI_"
	maxConfig = 1 << 20 // maximum file size in bytes
)

// serverConfig is the parsed configuration of the server command.
type serverConfig struct {
	broker.Config
	logLevel slog.Level
	otel     map[string]string // defaults for OTEL_ environment variables
	// environ holds the settings from the environment, so that errors can point there instead of at
	// the file.
	environ map[string]string
	given   []Setting
	values  map[string]string // the text of each given key, including secrets
}

// exportOTelDefaults sets the OTEL_ variables that the configuration implies, unless they are set.
func (c serverConfig) exportOTelDefaults() error {
	for name, value := range c.otel {
		if os.Getenv(name) == "" {
			if err := os.Setenv(name, value); err != nil {
				return err
			}
		}
	}
	return nil
}

// Setting is one key that a configuration sets.
type Setting struct {
	Key, Value string
	Origin     string // the file or environment variable
}

// environmentHint returns an error suffix with the environment variables whose key or value occurs
// in fault, or "".
func (c serverConfig) environmentHint(fault string) string {
	var names []string
	for _, key := range slices.Sorted(maps.Keys(c.environ)) {
		value := c.environ[key]
		byValue := strings.ContainsAny(value, "/.:") && strings.Contains(fault, value)
		if byValue || slices.Contains(strings.FieldsFunc(fault, func(r rune) bool {
			return r != '_' && !unicode.IsLetter(r)
		}), key) {
			names = append(names, envPrefix+strings.ToUpper(key))
		}
	}
	if len(names) == 0 {
		return ""
	}
	return "; the environment sets " + strings.Join(names, " and ")
}

// annotateStartError adds environmentHint to TLS file and port errors.
func (c serverConfig) annotateStartError(err error) error {
	if _, file := errors.AsType[*keyfile.Error](err); file || errors.Is(err, machine.ErrPortInUse) {
		if by := c.environmentHint(err.Error()); by != "" {
			return fmt.Errorf("%w%s", err, by)
		}
	}
	return err
}

// setting is a configuration key and its parser.
type setting struct {
	key string
	set func(*serverConfig, string) error
}

// settings lists all keys. Document new ones in deploy/server.example.yaml, the source of the
// configuration reference.
var settings = []setting{
	{"data", pathSetter(func(c *serverConfig) *string { return &c.Data })},
	{"raft_dir", pathSetter(func(c *serverConfig) *string { return &c.RaftDir })},
	{"api", stringSetter(func(c *serverConfig) *string { return &c.API })},
	{"ops", stringSetter(func(c *serverConfig) *string { return &c.Ops })},
	{"rpc", stringSetter(func(c *serverConfig) *string { return &c.RPC })},
	{"raft", stringSetter(func(c *serverConfig) *string { return &c.Raft })},
	{"gossip", stringSetter(func(c *serverConfig) *string { return &c.Gossip })},
	{"advertise", stringSetter(func(c *serverConfig) *string { return &c.Advertise })},
	{"kafka", stringSetter(func(c *serverConfig) *string { return &c.Kafka })},
	{"kafka_advertise", stringSetter(func(c *serverConfig) *string { return &c.KafkaAdvertise })},
	{"kafka_listeners", listSetter(func(c *serverConfig) *[]string { return &c.KafkaListeners })},
	{"kafka_auto_create", boolSetter(func(c *serverConfig) *bool { return &c.KafkaAutoCreate })},
	{"kafka_default_partitions", intSetter(func(c *serverConfig) *int { return &c.KafkaDefaultPartitions })},
	{"kafka_ignore_guarantees", boolSetter(func(c *serverConfig) *bool { return &c.KafkaIgnoreGuarantees })},
	{"kafka_session_timeout", durationSetter(func(c *serverConfig) *time.Duration { return &c.KafkaSessionTimeout })},
	{"bootstrap", boolSetter(func(c *serverConfig) *bool { return &c.Bootstrap })},
	{"bootstrap_expect", intSetter(func(c *serverConfig) *int { return &c.BootstrapExpect })},
	{"founders", listSetter(func(c *serverConfig) *[]string { return &c.Founders })},
	{"join", listSetter(func(c *serverConfig) *[]string { return &c.Join })},
	{"attributes", func(c *serverConfig, s string) (err error) {
		c.Attributes, err = parseAttributes(strings.Split(s, ","))
		return err
	}},
	{"slot", stringSetter(func(c *serverConfig) *string { return &c.Slot })},
	{"statefulset", stringSetter(func(c *serverConfig) *string { return &c.StatefulSet })},
	{"tls_cert", pathSetter(func(c *serverConfig) *string { return &c.TLS.Cert })},
	{"tls_key", pathSetter(func(c *serverConfig) *string { return &c.TLS.Key })},
	{"tls_ca", pathSetter(func(c *serverConfig) *string { return &c.TLS.CA })},
	{"tls_client_ca", pathSetter(func(c *serverConfig) *string { return &c.TLS.ClientCA })},
	{"tls_public_cert", pathSetter(func(c *serverConfig) *string { return &c.TLS.PublicCert })},
	{"tls_public_key", pathSetter(func(c *serverConfig) *string { return &c.TLS.PublicKey })},
	{"gossip_keys", pathSetter(func(c *serverConfig) *string { return &c.GossipKeys })},
	{"broker_names", listSetter(func(c *serverConfig) *[]string { return &c.BrokerNames })},
	{"insecure", boolSetter(func(c *serverConfig) *bool { return &c.Insecure })},
	{"eager_heads", boolSetter(func(c *serverConfig) *bool { return &c.EagerHeads })},
	{"vnodes", intSetter(func(c *serverConfig) *int { return &c.Vnodes })},
	{"election_timeout", durationSetter(func(c *serverConfig) *time.Duration { return &c.ElectionTimeout })},
	{"replace_after", durationSetter(func(c *serverConfig) *time.Duration { return &c.ReplaceAfter })},
	{"split_after", durationSetter(func(c *serverConfig) *time.Duration { return &c.SplitAfter })},
	{"segment_max_bytes", sizeSetter(func(c *serverConfig, n uint64) { c.SegmentMaxBytes = int64(n) })},
	{"segment_max_age", durationSetter(func(c *serverConfig) *time.Duration { return &c.SegmentMaxAge })},
	{"journal_file_bytes", sizeSetter(func(c *serverConfig, n uint64) { c.JournalFileBytes = int64(n) })},
	{"journal_max_bytes", sizeSetter(func(c *serverConfig, n uint64) { c.JournalMaxBytes = int64(n) })},
	{"disk_reserve", sizeSetter(func(c *serverConfig, n uint64) { c.DiskReserve = n })},
	{"memory", sizeSetter(func(c *serverConfig, n uint64) { c.Memory = n })},
	{"repair_rate", sizeSetter(func(c *serverConfig, n uint64) { c.RepairRate = n })},
	{"bucket", stringSetter(func(c *serverConfig) *string { return &c.Bucket })},
	{"allowed_buckets", listSetter(func(c *serverConfig) *[]string { return &c.AllowedBuckets })},
	{"admin_keys", func(c *serverConfig, s string) (err error) {
		c.AdminKeys, err = parseAdminKeys(strings.Split(s, ","))
		return err
	}},
	{"oidc_issuer", stringSetter(func(c *serverConfig) *string { return &c.OIDC.Issuer })},
	{"oidc_audience", stringSetter(func(c *serverConfig) *string { return &c.OIDC.Audience })},
	{"oidc_extra_audiences", listSetter(func(c *serverConfig) *[]string { return &c.OIDC.ExtraAudiences })},
	{"oidc_allow_no_audience", boolSetter(func(c *serverConfig) *bool { return &c.OIDC.AllowNoAudience })},
	{"oidc_keys_file", pathSetter(func(c *serverConfig) *string { return &c.OIDC.KeysFile })},
	{"oidc_extra_issuers", listSetter(func(c *serverConfig) *[]string { return &c.OIDC.ExtraIssuers })},
	{"oidc_public_client_secret", stringSetter(func(c *serverConfig) *string { return &c.OIDC.PublicClientSecret })},
	{"oidc_prompt", stringSetter(func(c *serverConfig) *string { return &c.OIDC.Prompt })},
	{"oidc_client_id", stringSetter(func(c *serverConfig) *string { return &c.OIDC.ClientID })},
	{"oidc_scopes", func(c *serverConfig, s string) error {
		c.OIDC.Scopes = strings.Fields(strings.ReplaceAll(s, ",", " "))
		return nil
	}},
	{"allowed_origins", listSetter(func(c *serverConfig) *[]string { return &c.AllowedOrigins })},
	{"allowed_hosts", listSetter(func(c *serverConfig) *[]string { return &c.AllowedHosts })},
	{"producer_expiry", durationSetter(func(c *serverConfig) *time.Duration { return &c.ProducerExpiry })},
	{
		"transaction_max_timeout",
		durationSetter(func(c *serverConfig) *time.Duration { return &c.TransactionMaxTimeout }),
	},
	{"transaction_max_bytes", sizeSetter(func(c *serverConfig, n uint64) { c.TransactionMaxBytes = n })},
	{"schema_registry_url", stringSetter(func(c *serverConfig) *string { return &c.SchemaRegistry.URL })},
	{"schema_registry_user", stringSetter(func(c *serverConfig) *string { return &c.SchemaRegistry.User })},
	{"schema_registry_password", stringSetter(func(c *serverConfig) *string { return &c.SchemaRegistry.Password })},
	{"schema_registry_user_file", pathSetter(func(c *serverConfig) *string { return &c.SchemaRegistry.UserFile })},
	{
		"schema_registry_password_file",
		pathSetter(func(c *serverConfig) *string { return &c.SchemaRegistry.PasswordFile }),
	},
	{"backup_interval", setBackupInterval},
	{"delete_grace", durationSetter(func(c *serverConfig) *time.Duration { return &c.DeleteGrace })},
	{"count_downtime", boolSetter(func(c *serverConfig) *bool { return &c.CountDowntime })},
	{"fold_segments", intSetter(func(c *serverConfig) *int { return &c.FoldSegments })},
	{"fold_after", durationSetter(func(c *serverConfig) *time.Duration { return &c.FoldAfter })},
	{"drain_grace", durationSetter(func(c *serverConfig) *time.Duration { return &c.DrainGrace })},
	{"stop_wait", func(c *serverConfig, s string) (err error) {
		c.StopWait, err = values.Duration(s)
		return err
	}},
	{"otlp_endpoint", func(c *serverConfig, s string) error {
		c.otel["OTEL_EXPORTER_OTLP_ENDPOINT"] = s
		return telemetry.CheckEndpoint(s)
	}},
	{"otlp_protocol", func(c *serverConfig, s string) error {
		c.otel["OTEL_EXPORTER_OTLP_PROTOCOL"] = s
		if s != "grpc" && s != "http/protobuf" {
			return fmt.Errorf("want grpc or http/protobuf")
		}
		return nil
	}},
	{"cluster_name", stringSetter(func(c *serverConfig) *string { return &c.ClusterName })},
	{"disable_console", boolSetter(func(c *serverConfig) *bool { return &c.DisableConsole })},
	{"profiling", boolSetter(func(c *serverConfig) *bool { return &c.Profiling })},
	{"profile_contention", boolSetter(func(c *serverConfig) *bool { return &c.ProfileContention })},
	{"log_level", func(c *serverConfig, s string) error {
		if err := c.logLevel.UnmarshalText([]byte(s)); err != nil {
			return fmt.Errorf("want debug, info, warn or error")
		}
		return nil
	}},
}

// listKeys are the keys that take several values.
var listKeys = []string{
	"founders", "join", "attributes", "allowed_buckets", "broker_names", "allowed_origins", "allowed_hosts",
	"admin_keys", "oidc_scopes", "oidc_extra_audiences", "oidc_extra_issuers", "kafka_listeners",
}

// parseAdminKeys parses key hashes. An empty list is an error, because it would leave a new cluster
// open when a variable that should hold the hashes is unset.
func parseAdminKeys(words []string) (hashes []access.KeyHash, _ error) {
	for _, word := range words {
		if strings.TrimSpace(word) == "" && len(hashes) > 0 { // a trailing comma
			continue
		}
		hash, err := access.ParseKeyHash(word)
		if err != nil {
			return nil, errors.New(strings.TrimSuffix(err.Error(), ": "+storage.ErrInvalid.Error()))
		}
		hashes = append(hashes, hash)
	}
	return hashes, nil
}

func stringSetter(field func(*serverConfig) *string) func(*serverConfig, string) error {
	return func(c *serverConfig, s string) error {
		if s == "" {
			return fmt.Errorf("the value is empty: omit the key to use the default")
		}
		*field(c) = s
		return nil
	}
}

func pathSetter(field func(*serverConfig) *string) func(*serverConfig, string) error {
	return func(c *serverConfig, s string) error {
		s, err := files.Home(s)
		if err != nil {
			return err
		}
		return stringSetter(field)(c, s)
	}
}

func intSetter(field func(*serverConfig) *int) func(*serverConfig, string) error {
	return func(c *serverConfig, s string) error {
		n, err := values.Count[int](s)
		if err != nil || n < 1 {
			return fmt.Errorf("want a positive integer")
		}
		*field(c) = n
		return nil
	}
}

func listSetter(field func(*serverConfig) *[]string) func(*serverConfig, string) error {
	return func(c *serverConfig, s string) error {
		*field(c) = append(*field(c), splitList(s)...)
		if len(*field(c)) == 0 {
			return fmt.Errorf("want a list of addresses")
		}
		return nil
	}
}

// splitList returns the items of a comma-separated list, which may have a trailing comma.
func splitList(s string) (items []string) {
	for item := range strings.SplitSeq(s, ",") {
		if item = strings.TrimSpace(item); item != "" {
			items = append(items, item)
		}
	}
	return items
}

// parseAttributes reads name=value pairs.
func parseAttributes(pairs []string) (map[string]string, error) {
	out := map[string]string{}
	for _, p := range pairs {
		name, value, ok := strings.Cut(strings.TrimSpace(p), "=")
		if !ok || name == "" || value == "" {
			return nil, fmt.Errorf("attribute %q: want name=value", p)
		}
		if _, isDuplicate := out[name]; isDuplicate {
			return nil, fmt.Errorf("attribute %s is given twice", name)
		}
		out[name] = value
	}
	return out, nil
}

func boolSetter(field func(*serverConfig) *bool) func(*serverConfig, string) error {
	return func(c *serverConfig, s string) error {
		switch strings.ToLower(s) {
		case "true":
			*field(c) = true
		case "false":
			*field(c) = false
		default:
			return fmt.Errorf("want true or false")
		}
		return nil
	}
}

// errZero rejects 0, which the broker would silently treat as unset.
var errZero = fmt.Errorf("0 is not allowed: omit the key to use the default")

func setBackupInterval(c *serverConfig, s string) error {
	switch s {
	case "auto":
		c.BackupInterval = 0
	case "off", "false": // YAML 1.1 tools rewrite off as false
		c.BackupInterval = -1
	default:
		d, err := values.Duration(s)
		if err != nil || d < time.Second || d > time.Hour {
			return fmt.Errorf("want auto, off, or a time with a unit, from 1s to 1h")
		}
		c.BackupInterval = d
	}
	return nil
}

func durationSetter(field func(*serverConfig) *time.Duration) func(*serverConfig, string) error {
	return func(c *serverConfig, s string) error {
		d, err := values.Duration(s)
		switch {
		case err != nil:
			return err
		case d == 0:
			return errZero
		}
		*field(c) = d
		return nil
	}
}

func sizeSetter(set func(*serverConfig, uint64)) func(*serverConfig, string) error {
	return func(c *serverConfig, s string) error {
		n, err := values.Size(s)
		switch {
		case err != nil:
			return err
		case n == 0:
			return errZero
		}
		set(c, n)
		return nil
	}
}

// loadConfig reads an optional YAML file and applies MALACHI_<KEY> overrides. It reports all
// unknown keys and invalid values together, as exit.Faults in an exit.UsageError.
func loadConfig(path string, environ []string) (serverConfig, error) {
	cfg, bad, err := parseConfig(path, environ)
	if err != nil {
		return cfg, err
	}
	if err := cfg.Validate(); err != nil {
		for _, line := range strings.Split(err.Error(), "\n") {
			bad.Add("%s%s", strings.TrimSuffix(line, ": "+storage.ErrInvalid.Error()), cfg.environmentHint(line))
		}
	}
	if len(bad.List) > 0 {
		return cfg, exit.AsUsage(bad)
	}
	return cfg, nil
}

// parseConfig checks each setting on its own, so the configuration may be incomplete. err means
// that the file or the environment is unreadable.
func parseConfig(path string, environ []string) (cfg serverConfig, bad exit.Faults, err error) {
	cfg = serverConfig{
		Config:  broker.Config{EagerHeads: true},
		environ: map[string]string{}, otel: map[string]string{}, values: map[string]string{},
	}
	k := koanf.New("\x00") // keys are flat, so use a delimiter that none contains
	if path != "" {
		if err := checkFile(path); err != nil {
			return cfg, bad, err
		}
		if err := k.Load(file.Provider(path), yamlText{}); err != nil {
			return cfg, bad, exit.Usage("configuration %s: %s", path, strings.Join(strings.Fields(err.Error()), " "))
		}
	}
	names := keyNames()
	for _, key := range k.Keys() {
		if !slices.Contains(names, key) {
			bad.Add("%s: no such key%s", strings.ReplaceAll(key, "\x00", "."),
				flags.DidYouMean(key, names, "the keys are "+strings.Join(names, ", ")))
		}
	}
	fromEnv, err := readEnv(environ, names, &bad)
	if err != nil {
		return cfg, bad, err
	}
	for _, s := range settings {
		value, source := k.Get(s.key), s.key
		if v, ok := fromEnv[s.key]; ok {
			value, source = v, envPrefix+strings.ToUpper(s.key)
			cfg.environ[s.key] = fmt.Sprint(v)
		}
		if value == nil {
			if k.Exists(s.key) {
				bad.Add("%s: the value is missing: omit the key to use the default", source)
			}
			continue
		}
		word, ok := flattenValue(value)
		if list, several := value.([]any); several && !slices.Contains(listKeys, s.key) {
			ok = false
		} else if several && len(list) == 0 {
			bad.Add("%s: the list is empty: add a value, or omit the key to use the default", source)
			continue
		}
		if !ok {
			bad.Add("%s: want one value", source)
			continue
		}
		origin := path
		if source != s.key {
			origin = source
		}
		shown := access.Redact(word)
		cfg.given = append(cfg.given, Setting{s.key, shown, origin})
		cfg.values[s.key] = word
		if err := s.set(&cfg, word); err != nil {
			bad.Add("%s %q: %v", source, shown, err)
		}
	}
	return cfg, bad, nil
}

// ReadConfig returns the broker configuration from a file and the environment.
func ReadConfig(path string) (broker.Config, error) {
	cfg, err := loadConfig(path, os.Environ())
	return cfg.Config, err
}

// Settings returns the keys that a file and the environment set explicitly.
func Settings(path string) ([]Setting, error) {
	cfg, err := loadConfig(path, os.Environ())
	return cfg.given, err
}

func keyNames() (names []string) {
	for _, s := range settings {
		names = append(names, s.key)
	}
	return names
}

func checkFile(path string) error {
	st, err := os.Stat(path)
	switch {
	case err != nil:
		return fmt.Errorf("configuration: %w", err)
	case !st.Mode().IsRegular():
		return exit.Usage("configuration %s: it is not a file", path)
	case st.Size() > maxConfig:
		return exit.Usage("configuration %s: %d bytes exceeds the limit of %d", path, st.Size(), maxConfig)
	}
	return nil
}

// foreignEnv matches the MALACHI_ variables that are not broker settings. It must not match a name
// that someone could set to protect a broker or its data, such as ADMIN_KEY, PASSWORD or
// BUCKET_URL.
var foreignEnv = regexp.MustCompile(`^(` + strings.Join([]string{
	// The CLI and tests.
	`SERVER|PROFILE|ZONE|CLUSTER_ID|KEY|KEY_FILE|ALLOW_PLAINTEXT|MUTATE`,
	// malachi-iceberg.
	`CATALOG_(CREDENTIAL|TOKEN)`,
	// Kubernetes and Docker, for a service named malachi.
	`(.*_)?(SERVICE_HOST|SERVICE_PORT(_.*)?|PORT(_[0-9]+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)?)`,
	// Dockerfiles and scripts that install Malachi.
	`((CLI|SDK|CHART|PROVIDER)_)?VERSION|RELEASE|COMMIT|TAG|IMAGE(_.*)?|CONTAINER|SHA256|CHECKSUM|HOME|BIN`,
	// Applications that share a .env file with their broker.
	`((API|BASE|SERVER|CONSOLE|DOWNLOAD)_)?UR[LI]|HOST|ADDR|ADDRESS|ENDPOINT|TOPIC`,
	`KAFKA_URL|(KAFKA_)?(BOOTSTRAP_)?(SERVERS|BROKERS)|(CONSUMER_)?GROUP(_ID)?`,
}, "|") + `)$`)

// readEnv returns the settings in the environment. Unknown MALACHI_ variables are errors, so that a
// typo does not silently select the default.
func readEnv(environ []string, names []string, bad *exit.Faults) (map[string]any, error) {
	m, err := env.Provider("", env.Opt{
		Prefix:      envPrefix,
		EnvironFunc: func() []string { return environ },
		TransformFunc: func(k, v string) (string, any) {
			word := strings.TrimPrefix(k, envPrefix)
			key := strings.ToLower(word)
			switch {
			case slices.Contains(names, key) && word == strings.ToUpper(word):
				return key, v
			case !foreignEnv.MatchString(word):
				upper := make([]string, len(names))
				for i, n := range names {
					upper[i] = envPrefix + strings.ToUpper(n)
				}
				bad.Add("%s: no such setting%s", k, flags.DidYouMean(k, upper, "unset it"))
			}
			return "", nil
		},
	}).Read()
	if err != nil {
		return nil, fmt.Errorf("read the environment: %w", err)
	}
	return m, nil
}

// flattenValue converts a string or list to comma-separated text. It returns false for other
// values.
func flattenValue(v any) (string, bool) {
	switch v := v.(type) {
	case string:
		return trimQuotes(v), true
	case []any:
		var words []string
		for _, e := range v {
			word, ok := flattenValue(e)
			if !ok || strings.Contains(word, ",") {
				return "", false
			}
			words = append(words, word)
		}
		return strings.Join(words, ","), len(words) > 0
	}
	return "", false
}
