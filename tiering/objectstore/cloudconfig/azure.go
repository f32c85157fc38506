package cloudconfig

import (
	"errors"
	"net/url"
	"regexp"
	"strings"
)

// Azure configures a container of Azure Blob Storage.
type Azure struct {
	Container string
	// Account is the storage account; "" uses AZURE_STORAGE_ACCOUNT.
	Account string
	// Endpoint is the account's URL; "" is https://ACCOUNT.blob.core.windows.net.
	Endpoint string
	// StorageClass is the default access tier for puts; "" uses the account's default.
	StorageClass string
}

var (
	containerName = regexp.MustCompile(`^[a-z0-9][a-z0-9-]{1,61}[a-z0-9]$`)
	accountName   = regexp.MustCompile(`^[a-z0-9]{3,24}$`)
	azureHost     = regexp.MustCompile(
		`\.blob\.(core\.(windows\.net|usgovcloudapi\.net|chinacloudapi\.cn)|storage\.azure\.net)$`)
	// An emulator has the account's name in the path.
	endpointURL = regexp.MustCompile(`^https?://[][\w.:-]+(/[a-z0-9]{3,24})?/?$`)
)

// Validate reports all invalid settings. It quotes none, because they could hold a secret.
func (c Azure) Validate() error {
	var faults []string
	if !containerName.MatchString(c.Container) || strings.Contains(c.Container, "--") {
		faults = append(faults, "want az://CONTAINER/PREFIX?account=ACCOUNT, "+
			"where CONTAINER has 3 to 63 lowercase letters, digits or single hyphens")
	}
	if c.Account != "" && !accountName.MatchString(c.Account) {
		faults = append(faults, "account: want a storage account's name, of 3 to 24 lowercase letters or digits")
	}
	if c.Endpoint != "" {
		u, err := url.Parse(c.Endpoint)
		if err != nil || !endpointURL.MatchString(c.Endpoint) || (IsAzure(u) && len(u.Path) > 1) {
			faults = append(faults, "endpoint: want https://host, or http://host:port/ACCOUNT for an emulator, "+
				"without a container or credentials")
		}
	}
	if _, err := ParseAzureTier(c.StorageClass); err != nil {
		faults = append(faults, err.Error())
	}
	if len(faults) > 0 {
		return errors.New(strings.Join(faults, "; "))
	}
	return nil
}

// IsAzure reports whether a URL is one of Azure Blob Storage itself, over HTTPS.
func IsAzure(u *url.URL) bool { return u.Scheme == "https" && azureHost.MatchString(u.Hostname()) }

// ParseAzureTier returns the access tier for a storage class, or "" for the account's default.
func ParseAzureTier(class string) (string, error) {
	for _, tier := range []string{"", "Hot", "Cool", "Cold"} {
		if strings.EqualFold(class, tier) {
			return tier, nil
		}
	}
	if strings.EqualFold(class, "Archive") {
		return "", errors.New("storage class Archive cannot be read directly: use Hot, Cool, Cold or none")
	}
	return "", errors.New("the storage class is not an Azure access tier: use Hot, Cool, Cold or none")
}
