package config

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/values"
)

// SharedSettings returns the effective values of the settings that must agree between brokers,
// because any broker can apply them to the same request or topic. Anyone who may view the cluster
// can see the values.
//
// A test compares the names and the defaults with deploy/server.example.yaml.
func (c Config) SharedSettings() map[string]string {
	c = c.WithDefaults()
	var adminKeys, listenerNames []string
	for _, hash := range c.AdminKeys {
		adminKeys = append(adminKeys, hash.ID())
	}
	for _, l := range c.KafkaListeners {
		name, _, _ := strings.Cut(l, "://")
		listenerNames = append(listenerNames, strings.ToLower(name))
	}
	return map[string]string{
		"admin_keys":               digestSet(adminKeys...),
		"allowed_buckets":          digestSet(c.AllowedBuckets...),
		"backup_interval":          c.describeBackupInterval(),
		"cluster_name":             c.ClusterName,
		"delete_grace":             values.DurationText(cmp.Or(c.DeleteGrace, 24*time.Hour)),
		"kafka_auto_create":        strconv.FormatBool(c.KafkaAutoCreate),
		"kafka_default_partitions": strconv.Itoa(cmp.Or(c.KafkaDefaultPartitions, 1)),
		"kafka_ignore_guarantees":  strconv.FormatBool(c.KafkaIgnoreGuarantees),
		"kafka_listeners":          joinSet(listenerNames),
		"kafka_session_timeout":    values.DurationText(cmp.Or(c.KafkaSessionTimeout, 45*time.Second)),
		"oidc_audience":            digestSet(c.OIDC.Audience),
		"oidc_issuer":              digestSet(c.OIDC.Issuer),
		"producer_expiry":          values.DurationText(cmp.Or(c.ProducerExpiry, time.Hour)),
		"replace_after":            values.DurationText(c.ReplaceAfter),
		"schema_registry_url":      digestSet(c.SchemaRegistry.URL),
		"transaction_max_bytes":    values.SizeText(cmp.Or(c.TransactionMaxBytes, 2<<30)),
		"transaction_max_timeout":  values.DurationText(cmp.Or(c.TransactionMaxTimeout, time.Hour)),
	}
}

func (c Config) describeBackupInterval() string {
	switch {
	case c.BackupInterval < 0:
		return "off"
	case c.BackupInterval == 0:
		return ""
	}
	return values.DurationText(c.BackupInterval)
}

func joinSet(items []string) string {
	return strings.Join(slices.Compact(slices.Sorted(slices.Values(items))), ",")
}

// digestSet stands for values that are long or private. It is empty if they are.
func digestSet(items ...string) string {
	text := joinSet(items)
	if text == "" {
		return ""
	}
	return fmt.Sprintf("a value with the digest %.4x", sha256.Sum256([]byte(text)))
}
