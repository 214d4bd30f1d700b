"""The accuracy of all algorithms on Fashion-MNIST."""
