// Terraform-provider-malachi is the program that Terraform starts to manage a Malachi cluster: see
// docs/terraform.md.
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/malachilog/malachi/terraform/provider"
)

// version is set by the Makefile.
var version = "devel"

func main() {
	if err := provider.Serve(context.Background(), version); err != nil {
		fmt.Fprintln(os.Stderr, "terraform-provider-malachi:", err)
		os.Exit(1)
	}
}
