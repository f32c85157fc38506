package server

// This file applies the file of `malachi dev --config`. It has the settings of `malachi server`.

import (
	"maps"
	"net"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/services/host/transport"
)

// perNodeKeys are the settings that dev chooses for each node of a cluster.
var perNodeKeys = []string{
	"raft_dir", "rpc", "raft", "gossip", "kafka_advertise", "kafka_listeners", "bootstrap", "slot", "statefulset",
}

// joiningKeys are the settings that would make a broker wait for others that dev has not started.
var joiningKeys = []string{"bootstrap_expect", "founders", "join"}

// readConfig reads the file of --config. A setting that has a flag becomes that flag's value,
// unless the command line has one, so that both forms behave alike. The others go to f.settings.
func (f *devFlags) readConfig(set *pflag.FlagSet) error {
	if f.config == "" {
		if set.Changed("config") {
			return exit.Usage("--config is empty: name a file")
		}
		return nil
	}
	cfg, bad, err := parseConfig(f.config, nil) // variables do not configure dev
	if err != nil {
		return err
	}
	if len(bad.List) > 0 {
		return exit.AsUsage(bad)
	}
	f.settings = map[string]string{}
	for _, key := range slices.Sorted(maps.Keys(cfg.values)) {
		value := cfg.values[key]
		if slices.Contains(listKeys, key) { // a flag would keep the spaces and the empty items
			value = strings.Join(splitList(value), ",")
		}
		switch flag := set.Lookup(strings.ReplaceAll(key, "_", "-")); {
		case slices.Contains(joiningKeys, key), key == "bootstrap" && !cfg.Bootstrap:
			bad.Add("%s: dev creates its own cluster: remove it from %s, or use malachi server", key, f.config)
		case f.nodes != 1 && slices.Contains(perNodeKeys, key):
			bad.Add("%s: with --nodes, dev sets it for each node: remove it from %s", key, f.config)
		case flag == nil:
			f.settings[key] = value
		case !flag.Changed:
			if err := set.Set(flag.Name, value); err != nil {
				bad.Add("%s: %v", key, err)
			}
		}
	}
	if len(bad.List) > 0 {
		return exit.AsUsage(bad)
	}
	return nil
}

// applySettings applies f.settings to the configuration of a single broker.
func (f devFlags) applySettings(cfg *serverConfig) error {
	for _, s := range settings {
		if value, isSet := f.settings[s.key]; isSet {
			if err := s.set(cfg, value); err != nil {
				return exit.Usage("%s: %v", s.key, err)
			}
		}
	}
	addresses := []string{}
	for _, address := range []*string{&cfg.RPC, &cfg.Raft, &cfg.Gossip} {
		*address = defaultToLoopback(*address)
		addresses = append(addresses, *address)
	}
	for _, l := range cfg.NamedListeners() { // the broker refuses an invalid one
		addresses = append(addresses, l.Address)
	}
	return requireLoopback(addresses...)
}

// requireLoopback refuses an address that other machines could reach. The broker refuses a
// malformed one.
func requireLoopback(addresses ...string) error {
	for _, address := range addresses {
		if host, _, err := net.SplitHostPort(address); err == nil && !transport.IsLoopback(host) {
			return exit.Usage("%s: dev serves only loopback; for others use malachi server", address)
		}
	}
	return nil
}
