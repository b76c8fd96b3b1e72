terraform {
  required_version = ">= 1.9"

  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = "~> 6.46"
    }
    local = {
      source  = "hashicorp/local"
      version = "~> 2.9"
    }
  }
}

provider "aws" {
  alias  = "a"
  region = var.site_a.region

  default_tags {
    tags = merge(var.tags, { Cluster = var.name })
  }
}

provider "aws" {
  alias  = "b"
  region = var.site_b == null ? var.site_a.region : var.site_b.region

  default_tags {
    tags = merge(var.tags, { Cluster = var.name })
  }
}
