package provider

import (
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/internal/core/access"
)

// setCredential sets the credential of cfg from the provider block, or else from the environment.
// On an error it returns the offending attribute. Errors never quote the key.
func (m providerModel) setCredential(cfg *client.Config) (attribute string, err error) {
	cfg.AllowPlaintext = m.AllowPlaintext.ValueBool()
	if text := os.Getenv("MALACHI_ALLOW_PLAINTEXT"); m.AllowPlaintext.IsNull() && text != "" {
		if cfg.AllowPlaintext, err = strconv.ParseBool(text); err != nil {
			return "allow_plaintext", fmt.Errorf("MALACHI_ALLOW_PLAINTEXT %q: want true or false", text)
		}
	}
	key, file := m.Key.ValueString(), m.KeyFile.ValueString()
	if key == "" && file == "" {
		key, file = os.Getenv("MALACHI_KEY"), os.Getenv("MALACHI_KEY_FILE")
	}
	attribute = "key"
	switch {
	case key == "" && file == "":
		return "", nil
	case key != "" && file != "":
		return attribute, errors.New("set only one of key and key_file, or of MALACHI_KEY and MALACHI_KEY_FILE")
	case file != "":
		attribute = "key_file"
		if key, err = client.ReadKeyFile(file); err != nil {
			return attribute, err
		}
	}
	key = strings.TrimSpace(strings.TrimPrefix(key, "\ufeff"))
	if err := access.CheckCredential(key); err != nil {
		return attribute, fmt.Errorf("%s: %w", attribute, err)
	}
	cfg.Credential = client.StaticCredential(key)
	return "", nil
}
